//go:build linux

package bench

import (
	"fmt"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

// passthrough is a gRPC codec for pre-encoded messages (*[]byte), so that the
// client's cost does not depend on the server's API.
type passthrough struct{}

// Name returns the codec name that servers expect.
func (passthrough) Name() string { return "proto" }

// Marshal returns the bytes without copying. The caller must not modify them
// afterward.
func (passthrough) Marshal(v any) (mem.BufferSlice, error) {
	b, ok := v.(*[]byte)
	if !ok {
		return nil, fmt.Errorf("marshal: got %T, want *[]byte", v)
	}
	return mem.BufferSlice{mem.SliceBuffer(*b)}, nil
}

// Unmarshal copies data into v, or discards it if v is a nil *[]byte.
func (passthrough) Unmarshal(data mem.BufferSlice, v any) error {
	b, ok := v.(*[]byte)
	if !ok {
		return fmt.Errorf("unmarshal: got %T, want *[]byte", v)
	}
	if b != nil {
		*b = data.Materialize()
	}
	return nil
}

// Protobuf field numbers. trivet and etcd use the same ones for key and value.
const (
	fieldKey   protowire.Number = 1
	fieldValue protowire.Number = 2
	// In etcd's RangeRequest.
	fieldSerializable protowire.Number = 7
	// In etcd's StatusResponse and its header.
	fieldHeader   protowire.Number = 1
	fieldMemberID protowire.Number = 2
	fieldLeader   protowire.Number = 4
)

// encodePut encodes a put request for either store.
func encodePut(key string, value []byte) []byte {
	out := protowire.AppendTag(make([]byte, 0, len(key)+len(value)+8), fieldKey, protowire.BytesType)
	out = protowire.AppendString(out, key)
	out = protowire.AppendTag(out, fieldValue, protowire.BytesType)
	return protowire.AppendBytes(out, value)
}

// encodeGet encodes a request for one key.
func encodeGet(key string) []byte {
	return protowire.AppendString(protowire.AppendTag(nil, fieldKey, protowire.BytesType), key)
}

// encodeRange encodes an etcd RangeRequest for one key.
func encodeRange(key string, serializable bool) []byte {
	out := encodeGet(key)
	if serializable {
		out = protowire.AppendVarint(protowire.AppendTag(out, fieldSerializable, protowire.VarintType), 1)
	}
	return out
}

// decodeIsLeader reports whether an etcd StatusResponse came from the leader.
func decodeIsLeader(reply []byte) (bool, error) {
	var member, leader uint64
	err := walkFields(reply, func(n protowire.Number, value uint64, body []byte) error {
		switch n {
		case fieldHeader:
			return walkFields(body, func(n protowire.Number, value uint64, _ []byte) error {
				if n == fieldMemberID {
					member = value
				}
				return nil
			})
		case fieldLeader:
			leader = value
		}
		return nil
	})
	return leader != 0 && member == leader, err
}

// walkFields calls fn for each field of msg, with the value of a varint or the body
// of a length-delimited field.
func walkFields(msg []byte, fn func(n protowire.Number, value uint64, body []byte) error) error {
	for len(msg) > 0 {
		n, typ, size := protowire.ConsumeTag(msg)
		if size < 0 {
			return fmt.Errorf("decode a field: %w", protowire.ParseError(size))
		}
		msg = msg[size:]
		var value uint64
		var body []byte
		switch typ {
		case protowire.VarintType:
			value, size = protowire.ConsumeVarint(msg)
		case protowire.BytesType:
			body, size = protowire.ConsumeBytes(msg)
		default:
			size = protowire.ConsumeFieldValue(n, typ, msg)
		}
		if size < 0 {
			return fmt.Errorf("decode field %d: %w", n, protowire.ParseError(size))
		}
		msg = msg[size:]
		if err := fn(n, value, body); err != nil {
			return err
		}
	}
	return nil
}
