package millrace

import (
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// The numbers of the fields in records.proto that this file encodes and decodes.
const (
	recordsField = 1
	tailField    = 2

	appendTimestampField = 1
	appendHeadersField   = 2
	appendBodyField      = 3

	storedSeqNumField    = 1
	storedTimestampField = 2
	storedHeadersField   = 3
	storedBodyField      = 4

	headerNameField  = 1
	headerValueField = 2

	leaderField = 16
)

// An encodedAppend is an AppendRequest whose records are encoded already, so that a retry does not copy them.
type encodedAppend struct {
	records *recordBuffer
	// All other fields.
	rest *millracepb.AppendRequest
}

// A decodedRead is a ReadResponse whose records point into one buffer. Generated code would allocate three times for
// each record.
type decodedRead struct {
	records    []Record
	tailSeqNum uint64
	leader     string
}

// codec is gRPC's protobuf codec, extended by types that need fewer copies and allocations.
type codec struct{}

func (codec) Name() string { return grpcproto.Name }

func (codec) Marshal(message any) (mem.BufferSlice, error) {
	switch message := message.(type) {
	case *encodedAppend:
		return message.marshal()
	case *recordBuffer:
		data, err := message.share()
		return mem.BufferSlice{data}, err
	}
	return encoding.GetCodecV2(grpcproto.Name).Marshal(message)
}

func (codec) Unmarshal(data mem.BufferSlice, message any) error {
	switch message := message.(type) {
	case *decodedRead:
		return message.decode(data.Materialize())
	case *decodedResults:
		buffer := data.MaterializeToBuffer(mem.DefaultBufferPool())
		defer buffer.Free()
		return message.decode(buffer.ReadOnlyData())
	}
	return encoding.GetCodecV2(grpcproto.Name).Unmarshal(data, message)
}

func (r *encodedAppend) marshal() (mem.BufferSlice, error) {
	rest, err := proto.Marshal(r.rest)
	if err != nil {
		return nil, err
	}
	records, err := r.records.share()
	if err != nil {
		return nil, err
	}
	return mem.BufferSlice{records, mem.SliceBuffer(rest)}, nil
}

// recordSize returns the length of an encoded AppendRecord.
func recordSize(record Record) int {
	size := fieldSize(len(record.Body))
	if record.Timestamp != 0 {
		size += 1 + protowire.SizeVarint(record.Timestamp)
	}
	for _, header := range record.Headers {
		size += fieldSize(headerSize(header))
	}
	return size
}

// encodeRecord adds a record to the encoding of an AppendRequest.
func encodeRecord(out []byte, record Record) []byte {
	out = encodeLength(out, recordsField, recordSize(record))
	if record.Timestamp != 0 {
		out = protowire.AppendTag(out, appendTimestampField, protowire.VarintType)
		out = protowire.AppendVarint(out, record.Timestamp)
	}
	for _, header := range record.Headers {
		out = encodeLength(out, appendHeadersField, headerSize(header))
		out = append(encodeLength(out, headerNameField, len(header.Name)), header.Name...)
		out = append(encodeLength(out, headerValueField, len(header.Value)), header.Value...)
	}
	return append(encodeLength(out, appendBodyField, len(record.Body)), record.Body...)
}

func fieldSize(length int) int { return 1 + protowire.SizeBytes(length) }

func headerSize(header Header) int { return fieldSize(len(header.Name)) + fieldSize(len(header.Value)) }

func encodeLength(out []byte, field protowire.Number, length int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(out, field, protowire.BytesType), uint64(length))
}

func (r *decodedRead) decode(data []byte) error {
	*r = decodedRead{records: r.records[:0]}
	return eachField(data, func(field protowire.Number, _ uint64, value []byte) error {
		switch field {
		case recordsField:
			r.records = append(r.records, Record{})
			return decodeRecord(value, &r.records[len(r.records)-1])
		case tailField:
			return eachField(value, func(field protowire.Number, number uint64, _ []byte) error {
				if field == positionSeqNumField {
					r.tailSeqNum = number
				}
				return nil
			})
		case leaderField:
			r.leader = string(value)
		}
		return nil
	})
}

func decodeRecord(data []byte, record *Record) error {
	return eachField(data, func(field protowire.Number, number uint64, value []byte) error {
		switch field {
		case storedSeqNumField:
			record.SeqNum = number
		case storedTimestampField:
			record.Timestamp = number
		case storedHeadersField:
			record.Headers = append(record.Headers, Header{})
			return decodeHeader(value, &record.Headers[len(record.Headers)-1])
		case storedBodyField:
			record.Body = value
		}
		return nil
	})
}

func decodeHeader(data []byte, header *Header) error {
	return eachField(data, func(field protowire.Number, _ uint64, value []byte) error {
		switch field {
		case headerNameField:
			header.Name = value
		case headerValueField:
			header.Value = value
		}
		return nil
	})
}

// eachField calls visit with the number or the bytes of each field of a message.
func eachField(data []byte, visit func(field protowire.Number, number uint64, value []byte) error) error {
	for len(data) > 0 {
		field, kind, size := protowire.ConsumeTag(data)
		if size < 0 {
			return protowire.ParseError(size)
		}
		data = data[size:]
		var number uint64
		var value []byte
		switch kind {
		case protowire.VarintType:
			number, size = protowire.ConsumeVarint(data)
		case protowire.BytesType:
			value, size = protowire.ConsumeBytes(data)
		default:
			size = protowire.ConsumeFieldValue(field, kind, data)
		}
		if size < 0 {
			return protowire.ParseError(size)
		}
		// Without spare capacity, a caller that appends to a value cannot overwrite the next one.
		if err := visit(field, number, value[:len(value):len(value)]); err != nil {
			return err
		}
		data = data[size:]
	}
	return nil
}
