package millrace

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"millrace.example/clients/go/millracepb"
)

// TestMemberTraces runs the traces that all clients share. The file describes its format.
func TestMemberTraces(t *testing.T) {
	text, err := os.ReadFile("../member-traces.txt")
	if errors.Is(err, fs.ErrNotExist) {
		t.Skip("the traces are in the repository, but not in the module")
	}
	must(t, err)
	for _, trace := range strings.Split(string(text), "\n== ")[1:] {
		name, _, _ := strings.Cut(trace, "\n")
		t.Run(name, func(t *testing.T) {
			p := &tracePlayer{t: t, now: time.Unix(1, 0), jobs: map[string]*job{}, events: map[string]Event{}}
			for line := range strings.Lines(trace) {
				if strings.HasPrefix(line, "    ") {
					p.play(strings.TrimSpace(line))
				}
			}
		})
	}
}

type tracePlayer struct {
	t         *testing.T
	member    *member
	now       time.Time
	sessionID uint64
	// The jobs of Run, and otherwise the events that the application has received, by their cursors.
	jobs     map[string]*job
	events   map[string]Event
	inFlight []commitBatch
}

func (p *tracePlayer) play(step string) {
	if loop, ok := strings.CutPrefix(step, "for "); ok {
		count, body, _ := strings.Cut(loop, ": ")
		for index := range p.number(count) {
			for inner := range strings.SplitSeq(strings.ReplaceAll(body, "$", fmt.Sprint(index)), "; ") {
				p.play(inner)
			}
		}
		return
	}
	action, expected, isChecked := strings.Cut(step, " -> ")
	words := strings.Fields(action)
	result := p.perform(words[0], words[1:])
	if len(result) == 0 {
		result = []string{"nothing"}
	}
	if got := strings.Join(result, " "); isChecked && got != expected {
		p.t.Fatalf("%s: got %s", step, got)
	}
}

// perform returns the words of a step's result.
func (p *tracePlayer) perform(command string, args []string) []string {
	m := p.member
	switch command {
	case "only":
		if !slices.Contains(args, "go") {
			p.t.SkipNow()
		}
	case "run":
		p.member = newMember(int(p.number(args[0])))
		p.connect("first")
	case "subscribe":
		return p.perform("run", []string{"1"})
	case "event":
		if event, ok := newEvent(p.response(args[0], traceOptions(args[1:]))); ok {
			m.receive(event, p.now)
		}
	case "next":
		return p.next(args)
	case "start":
		return p.start()
	case "drain":
		return p.drain()
	case "batch":
		b, _ := handlerBatchOf(p.jobs[args[0]].event)
		const format = "records=%d missed=%d attempt=%d failures=%d retry_cause=%s"
		return []string{fmt.Sprintf(format, len(b.Records), b.Missed, b.Attempt, b.Failures, b.RetryCause)}
	case "ack":
		p.end(args[0], nil)
	case "fail":
		p.end(args[0], p.failure(traceOptions(args[1:])))
	case "wait":
		p.now = p.now.Add(p.duration(args[0]))
		m.tick(p.now)
		if !m.isStopping && (m.isOverloaded(p.now) || m.hasTooManyFailedStreams()) {
			m.endSession()
		}
	case "cancel":
		var cursors []string
		for _, abandoned := range m.abandonJobs(p.now, p.duration(args[0])) {
			cursors = append(cursors, string(abandoned.event.delivery.cursor))
		}
		return cursors
	case "stuck":
		return []string{fmt.Sprint(m.stuckJobsCount(p.now))}
	case "stop":
		m.stop()
	case "disconnect":
		m.endSession()
	case "connect":
		p.connect(args[0])
	case "refuse":
		m.id = ""
		m.endSession()
	case "due":
		commit, report := wordIf(m.isCommitDue, "commit"), wordIf(m.isReportDue(), "report")
		return slices.Concat(commit, report, wordIf(!m.session.isOpen, "reconnect"))
	case "report":
		return p.report()
	case "send":
		return p.send()
	case "stored":
		for _, batch := range p.inFlight {
			m.outcomes.forget(batch)
		}
	case "commit":
		defer p.perform("stored", nil)
		return p.send()
	case "requests":
		var sizes []string
		for _, batch := range m.outcomes.batches() {
			sizes = append(sizes, fmt.Sprint(len(batch.outcomes)))
		}
		return sizes
	default:
		p.t.Fatalf("unknown step %s", command)
	}
	return nil
}

func (p *tracePlayer) connect(memberID string) {
	p.sessionID += 100
	p.member.endSession()
	p.member.startSession(memberID, p.sessionID)
}

func (p *tracePlayer) next(args []string) []string {
	if len(args) > 0 {
		p.perform("event", args)
	}
	event, ok := p.member.next()
	p.events[string(event.delivery.cursor)] = event
	return wordIf(ok, string(event.delivery.cursor))
}

func (p *tracePlayer) start() []string {
	var cursors []string
	for started := p.member.startJob(p.now); started != nil; started = p.member.startJob(p.now) {
		if _, ok := handlerBatchOf(started.event); !ok {
			p.member.endJob(started, nil)
			continue
		}
		cursor := string(started.event.delivery.cursor)
		p.jobs[cursor] = started
		cursors = append(cursors, cursor)
	}
	return cursors
}

func (p *tracePlayer) drain() []string {
	var handled []string
	for started := p.start(); len(started) > 0; started = p.start() {
		handled = append(handled, started...)
		for _, cursor := range started {
			p.end(cursor, nil)
		}
	}
	return handled
}

func (p *tracePlayer) end(cursor string, err error) {
	event, isReceived := p.events[cursor]
	switch {
	case !isReceived:
		p.member.endJob(p.jobs[cursor], err)
	case err == nil:
		p.member.ack(event)
	default:
		p.member.fail(event, err)
	}
}

func (p *tracePlayer) report() []string {
	report := p.member.reportRequest(p.now).Report
	if report == nil {
		return nil
	}
	expect(p.t, report.SessionId, p.sessionID)
	words := []string{fmt.Sprintf("finished=%d", report.Finished)}
	for _, long := range report.LongJobs {
		words = append(words, fmt.Sprintf("long=%s/%d", long.Cursor, long.Weight))
	}
	slices.Sort(words)
	return slices.Concat(words, wordIf(report.Stopping, "stopping"), wordIf(report.Busy, "busy"))
}

func (p *tracePlayer) send() []string {
	var words []string
	p.inFlight = p.member.startCommit()
	for _, batch := range p.inFlight {
		request := p.member.commitRequest(batch, p.now)
		for _, cursor := range request.Cursors {
			words = append(words, string(cursor))
		}
		for _, failure := range request.Failures {
			words = append(words, describeFailure(failure))
		}
	}
	slices.Sort(words)
	return words
}

func (p *tracePlayer) response(cursor string, options map[string]string) *millracepb.SubscribeResponse {
	response := &millracepb.SubscribeResponse{Cursor: []byte(cursor)}
	var first uint64
	_, err := fmt.Sscanf(cursor, "%d:%d..%d", &response.StreamId, &first, &response.EndSeqNum)
	must(p.t, err)
	field := func(name string) uint32 { return uint32(p.number(options[name])) }
	has := func(name string) bool { _, ok := options[name]; return ok }
	response.Delivery = &millracepb.Delivery{
		Weight: 1, Attempt: field("attempt"), ReportAfter: field("report_after"), Generation: field("generation"),
		Failures: field("failures"), RetryCause: options["retry_cause"],
		AtPosition: has("at_position"), CommitNow: has("commit_now"), MayReturn: has("may_return"),
	}
	batch := &millracepb.ReadResponse{}
	switch options["kind"] {
	case "":
		for seqNum := first; seqNum < response.EndSeqNum; seqNum++ {
			record := &millracepb.SequencedRecord{SeqNum: seqNum, Timestamp: p.number(options["timestamp"])}
			batch.Records = append(batch.Records, record)
		}
		response.Delivery.Weight = uint32(len(batch.Records))
		fallthrough
	case "empty":
		response.Event = &millracepb.SubscribeResponse_Batch{Batch: batch}
	case "trimmed":
		trimmed := &millracepb.Trimmed{StartSeqNum: first, EndSeqNum: response.EndSeqNum}
		response.Event = &millracepb.SubscribeResponse_Trimmed{Trimmed: trimmed}
	}
	return response
}

func (p *tracePlayer) failure(options map[string]string) error {
	if delay, ok := options["delay_ms"]; ok {
		return &RetryLater{Delay: p.duration(delay), Err: errors.New(options["reason"])}
	}
	return errHandler
}

func (p *tracePlayer) number(text string) uint64 {
	value, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		p.t.Fatal(err)
	}
	return value
}

func (p *tracePlayer) duration(milliseconds string) time.Duration {
	return time.Duration(p.number(milliseconds)) * time.Millisecond
}

// traceOptions returns the options of a step, with the defaults of an event.
func traceOptions(words []string) map[string]string {
	options := map[string]string{
		"attempt": "1", "report_after": "100", "generation": "0", "failures": "0", "timestamp": "0",
	}
	for _, word := range words {
		name, value, _ := strings.Cut(word, "=")
		options[name] = value
	}
	return options
}

func describeFailure(failure *millracepb.EventFailure) string {
	switch {
	case failure.DelayMs != nil:
		return fmt.Sprintf("postponed=%s/%d/%s", failure.Cursor, *failure.DelayMs, failure.Reason)
	case failure.Unstarted:
		return fmt.Sprintf("returned=%s", failure.Cursor)
	default:
		return fmt.Sprintf("failed=%s", failure.Cursor)
	}
}

func wordIf(condition bool, word string) []string {
	if !condition {
		return nil
	}
	return []string{word}
}
