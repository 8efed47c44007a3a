package millrace

import (
	"time"

	"millrace.example/clients/go/millracepb"
)

const (
	discoveryInterval = 5 * time.Second
	// This is generous, because a timeout also makes other calls avoid the node.
	discoveryTimeout = 10 * time.Second
)

// learnNodes records the nodes of a stream, and starts to look for the others.
func (c *Client) learnNodes(location *millracepb.LocateResponse) {
	if !c.config.DisableRouting && location.ClusterId != "" {
		c.nodes.learn(location)
		c.startDiscovery()
	}
}

// startDiscovery keeps the list of nodes current, until the client is closed or finds a single server.
//
// A session learns nothing about the cluster while it works. Without discovery, a client would know only removed nodes
// after all nodes have been exchanged.
func (c *Client) startDiscovery() {
	if c.config.DisableRouting || c.isDiscovering.Swap(true) {
		return
	}
	go func() {
		defer c.isDiscovering.Store(false)
		for c.refreshNodes() {
			if !sleep(c.ctx, discoveryInterval) {
				return
			}
		}
	}()
}

// refreshNodes queries one node for the others, without retries. It returns false if that is a single server.
func (c *Client) refreshNodes() bool {
	once := c.newRetrier(discoveryTimeout)
	once.limit = 0
	once.staysAtSuspects = true
	request := &millracepb.PingRequest{ListNodes: true}
	var response millracepb.PingResponse
	if err := c.route.call(c.ctx, once, millracepb.RecordService_Ping_FullMethodName, request, &response); err != nil {
		c.config.Logger.Debug("cannot list the nodes", "error", err.Error())
		return true
	}
	c.features.record(&response)
	if response.ClusterId == "" {
		return false
	}
	c.nodes.setMembers(&response)
	return true
}
