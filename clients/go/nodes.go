package millrace

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/connectivity"

	"millrace.example/clients/go/millracepb"
)

const (
	// Beyond this number of nodes, the advertised one that was needed longest ago is dropped.
	nodesMax      = 256
	membersMax    = 16
	probeTimeout  = 5 * time.Second
	probeDelayMin = 100 * time.Millisecond
	probeDelayMax = 30 * time.Second
	// A node that did not respond comes after the others for this time, even after those that returned an error.
	unresponsivePenalty = 10 * time.Second
	// The number of endpoints, and of listed members, among which a witness is sought.
	candidatesMax = 3
	// The time for which a witness is preferred.
	witnessTime = 10 * time.Second
)

// A node is a configured endpoint or an advertised address. nodeSet.mutex guards the fields after pool.
type node struct {
	address      string
	isConfigured bool
	multiplexer  multiplexer
	pool         *pool

	// True if a probe has found the node in the cluster, and its connection has not failed since. Otherwise an
	// advertised address receives no credentials.
	isReachable bool
	isProbing   bool
	// Until this time, the node is neither probed nor used as a leader.
	probeAt    time.Time
	probeDelay time.Duration
	// A call without a reachable leader goes to the usable node with the earliest time.
	avoidUntil time.Time
	neededAt   time.Time
}

// A nodeSet chooses the node for each attempt. It never waits for a connection: until an advertised address has
// responded to a probe, calls go to other nodes.
type nodeSet struct {
	ctx     context.Context
	newPool func(address string) *pool

	mutex sync.Mutex
	// The configured endpoints come first.
	all       []*node
	byAddress map[string]*node
	clusterID string
	// The addresses that the cluster has listed last. They are probed only after a failure.
	members []string
	// The witness of the last suspicion, unless it has failed since. See monitor.
	witness     *node
	witnessedAt time.Time
}

func (s *nodeSet) add(address string, isConfigured bool) *node {
	added := &node{address: address, isConfigured: isConfigured, pool: s.newPool(address)}
	s.all = append(s.all, added)
	s.byAddress[address] = added
	return added
}

// pick returns the leader if it is reachable, and otherwise another node.
func (s *nodeSet) pick(leader string) (picked *node, isLeader bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if picked = s.advertised(leader); picked != nil && picked.isReachable && !time.Now().Before(picked.probeAt) {
		return picked, true
	}
	if s.witness != nil && time.Since(s.witnessedAt) < witnessTime {
		return s.witness, false
	}
	picked = s.all[0]
	for _, other := range s.all[1:] {
		if (other.isConfigured || other.isReachable) && other.avoidUntil.Before(picked.avoidUntil) {
			picked = other
		}
	}
	return picked, false
}

// pickOther returns a random node that is not known to be unresponsive. Without one, it returns the avoided node.
func (s *nodeSet) pickOther(avoided *node) *node {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, address := range s.members {
		s.advertised(address)
	}
	others := slices.DeleteFunc(slices.Clone(s.all), func(each *node) bool {
		isUsable := each.isReachable || each.isConfigured && time.Now().After(each.avoidUntil)
		return each == avoided || !isUsable
	})
	if len(others) == 0 {
		return avoided
	}
	return others[rand.N(len(others))]
}

// isSingleServer reports whether the located streams belong to no cluster.
func (s *nodeSet) isSingleServer() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.clusterID == ""
}

// learn records the cluster and the nodes that a response to Locate names.
func (s *nodeSet) learn(location *millracepb.LocateResponse) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.clusterID = location.ClusterId
	s.advertised(location.Leader)
	for _, address := range location.Replicas {
		s.advertised(address)
	}
}

// setMembers records the cluster and the nodes that a response to Ping names.
func (s *nodeSet) setMembers(response *millracepb.PingResponse) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.clusterID = response.ClusterId
	s.members = response.Nodes[:min(len(response.Nodes), membersMax)]
}

// fail sends the next attempt to another node, unless the cause would be the same there.
func (s *nodeSet) fail(failed *node, failure *Error) {
	if !failure.dependsOnNode() {
		return
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.witness == failed {
		s.witness = nil
	}
	failed.avoidUntil = time.Now()
	failed.probeAt = time.Now().Add(max(failed.probeDelay, probeDelayMin))
	if failure.lacksResponse() || failure.Code == errDraining {
		failed.isReachable = false
		// A new connection can work where the old one is silent, or lead to another node behind a load balancer.
		failed.pool.retire()
	}
	if failure.lacksResponse() {
		failed.avoidUntil = failed.avoidUntil.Add(unresponsivePenalty)
	}
	for _, address := range s.members {
		s.advertised(address)
	}
}

// witnessCandidates returns a few nodes other than the suspect.
func (s *nodeSet) witnessCandidates(suspect *node) []*node {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	var endpoints, members []*node
	for _, each := range s.all {
		if each.isConfigured && each != suspect && len(endpoints) < candidatesMax {
			endpoints = append(endpoints, each)
		}
	}
	for _, address := range s.members {
		each := s.find(address)
		if each != nil && !each.isConfigured && each != suspect && len(members) < candidatesMax {
			members = append(members, each)
		}
	}
	return append(endpoints, members...)
}

// findWitness returns the first node other than the suspect that passes a probe within the limit, or nil.
func (s *nodeSet) findWitness(ctx context.Context, suspect *node, limit time.Duration) *node {
	candidates := s.witnessCandidates(suspect)
	results := make(chan *node, len(candidates))
	for _, each := range candidates {
		go func() {
			clusterID, err := each.ping(ctx, limit)
			s.mutex.Lock()
			defer s.mutex.Unlock()
			if err == nil && (each.isConfigured || clusterID == s.clusterID) {
				results <- each
			} else {
				results <- nil
			}
		}()
	}
	for range candidates {
		if witness := <-results; witness != nil {
			return witness
		}
	}
	return nil
}

// prefer puts a witness before the endpoints for a while, because one of them may be another name of the suspect.
func (s *nodeSet) prefer(witness *node) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.witness = witness
	s.witnessedAt = time.Now()
}

// advertised returns the node with this address, or nil. It starts a probe if one is due. The caller holds the mutex.
func (s *nodeSet) advertised(address string) *node {
	found := s.find(address)
	if found != nil && !found.isReachable && !found.isProbing && !found.neededAt.Before(found.probeAt) {
		found.isProbing = true
		go s.probe(found)
	}
	return found
}

// find is like advertised, without the probe.
func (s *nodeSet) find(address string) *node {
	if address == "" || s.clusterID == "" || s.ctx.Err() != nil {
		return nil
	}
	found := s.byAddress[address]
	if found == nil {
		s.makeRoom()
		found = s.add(address, false)
	}
	found.neededAt = time.Now()
	return found
}

func (s *nodeSet) makeRoom() {
	first := slices.IndexFunc(s.all, func(each *node) bool { return !each.isConfigured })
	if len(s.all) < nodesMax || first < 0 {
		return
	}
	oldest := slices.MinFunc(s.all[first:], func(a, b *node) int { return a.neededAt.Compare(b.neededAt) })
	s.all = slices.DeleteFunc(s.all, func(each *node) bool { return each == oldest })
	delete(s.byAddress, oldest.address)
	oldest.pool.retire()
}

// probe checks the node's cluster, because an advertised address can lead to another server in the client's network.
func (s *nodeSet) probe(probed *node) {
	clusterID, err := probed.ping(s.ctx, probeTimeout)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	probed.isProbing = false
	probed.isReachable = err == nil && clusterID == s.clusterID
	if probed.isReachable {
		probed.probeDelay = 0
		return
	}
	probed.pool.retire()
	probed.probeDelay = min(max(2*probed.probeDelay, probeDelayMin), probeDelayMax)
	probed.probeAt = time.Now().Add(probed.probeDelay)
}

// ping returns the ID of the node's cluster. It sends no credentials.
func (n *node) ping(ctx context.Context, limit time.Duration) (string, error) {
	conn, failure := n.pool.acquire(worker{})
	if failure != nil {
		return "", failure
	}
	defer n.pool.release(conn)
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	response, err := millracepb.NewRecordServiceClient(conn).Ping(ctx, &millracepb.PingRequest{})
	if conn.GetState() == connectivity.TransientFailure {
		// gRPC would fail later calls at once, until its own backoff has ended.
		n.pool.retire()
	}
	return response.GetClusterId(), err
}

func (s *nodeSet) close() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, each := range s.all {
		each.pool.close()
	}
}
