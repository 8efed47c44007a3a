package millrace

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// The numbers of the fields in AppendManyResponse and its parts.
const (
	resultsField = 1

	resultIDField       = 1
	resultAckField      = 2
	resultLocationField = 3
	resultErrorField    = 4

	ackStartField  = 1
	ackEndField    = 2
	ackTailField   = 3
	ackHintField   = 17
	ackRepeatField = 19

	positionSeqNumField    = 1
	positionTimestampField = 2

	hintWorkerField = 1
	hintCountField  = 2
)

// decodedResults is an AppendManyResponse. Generated code would allocate seven times for each acknowledgement.
type decodedResults []entryResult

// An entryResult has an acknowledgement, a location or a rejection.
type entryResult struct {
	id uint64

	hasAck bool
	ack    Ack
	leader string
	hint   worker

	location  *millracepb.LocateResponse
	rejection *millracepb.EntryError
}

// decode keeps no reference to the data.
func (r *decodedResults) decode(data []byte) error {
	*r = (*r)[:0]
	return eachField(data, func(field protowire.Number, _ uint64, value []byte) error {
		if field != resultsField {
			return nil
		}
		*r = append(*r, entryResult{})
		return eachField(value, (*r)[len(*r)-1].decodeField)
	})
}

func (r *entryResult) decodeField(field protowire.Number, number uint64, value []byte) error {
	switch field {
	case resultIDField:
		r.id = number
	case resultAckField:
		r.hasAck = true
		return eachField(value, r.decodeAckField)
	case resultLocationField:
		r.location = &millracepb.LocateResponse{}
		return proto.Unmarshal(value, r.location)
	case resultErrorField:
		r.rejection = &millracepb.EntryError{}
		return proto.Unmarshal(value, r.rejection)
	}
	return nil
}

func (r *entryResult) decodeAckField(field protowire.Number, number uint64, value []byte) error {
	switch field {
	case ackStartField:
		return eachField(value, r.ack.Start.decodeField)
	case ackEndField:
		return eachField(value, r.ack.End.decodeField)
	case ackTailField:
		return eachField(value, r.ack.Tail.decodeField)
	case leaderField:
		r.leader = string(value)
	case ackHintField:
		return eachField(value, r.hint.decodeField)
	case ackRepeatField:
		r.ack.IsRepeat = number != 0
	}
	return nil
}

func (p *Position) decodeField(field protowire.Number, number uint64, _ []byte) error {
	switch field {
	case positionSeqNumField:
		p.SeqNum = number
	case positionTimestampField:
		p.Timestamp = number
	}
	return nil
}

func (w *worker) decodeField(field protowire.Number, number uint64, _ []byte) error {
	switch field {
	case hintWorkerField:
		w.index = uint32(number)
	case hintCountField:
		w.workersCount = uint32(number)
	}
	return nil
}
