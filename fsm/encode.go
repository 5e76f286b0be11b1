package fsm

import (
	"bytes"
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"hash"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// The canonical form of a message, version SchemaVersion. It depends on the
// message's value and its schema alone, not on protobuf's marshaller, which
// promises no stable bytes:
//
//	message = { field } 0
//	field   = number value           populated fields, numbers ascending
//	value   = signed integers, enums  zigzag varint
//	          unsigned integers       varint
//	          bool                    one byte, 0 or 1
//	          floats                  8 bytes, big endian, IEEE 754 double
//	          string, bytes           length, bytes
//	          message                 message
//	          list                    count, values
//	          map                     count, keys and values, sorted by the text of the key
//	unknown fields, if any, follow the last known one as number 2^29 (which no
//	field can have), length, bytes as received.
//
// Numbers, lengths and counts are unsigned varints.
const unknownFields = 1 << 29

// An encoder produces canonical forms and row digests. It is not safe for
// concurrent use.
type encoder struct {
	buf    []byte
	fields map[protoreflect.MessageDescriptor][]protoreflect.FieldDescriptor
	// mac is keyed with macKey.
	mac    hash.Hash
	macKey []byte
}

func newEncoder() *encoder {
	return &encoder{fields: map[protoreflect.MessageDescriptor][]protoreflect.FieldDescriptor{}}
}

// hmac returns an empty HMAC-SHA-256 that is valid until the next call. Creating one
// costs more than hashing a command.
func (e *encoder) hmac(key []byte) hash.Hash {
	if e.mac == nil || !bytes.Equal(key, e.macKey) {
		e.mac, e.macKey = hmac.New(sha256.New, key), key
	}
	e.mac.Reset()
	return e.mac
}

func (e *encoder) uvarint(n uint64) { e.buf = binary.AppendUvarint(e.buf, n) }

func (e *encoder) str(s string) {
	e.uvarint(uint64(len(s)))
	e.buf = append(e.buf, s...)
}

func (e *encoder) bytes(b []byte) {
	e.uvarint(uint64(len(b)))
	e.buf = append(e.buf, b...)
}

// sortedFields returns the fields of a message sorted by number.
func (e *encoder) sortedFields(d protoreflect.MessageDescriptor) []protoreflect.FieldDescriptor {
	if fields, ok := e.fields[d]; ok {
		return fields
	}
	fields := make([]protoreflect.FieldDescriptor, d.Fields().Len())
	for i := range fields {
		fields[i] = d.Fields().Get(i)
	}
	slices.SortFunc(fields, func(a, b protoreflect.FieldDescriptor) int {
		return cmp.Compare(a.Number(), b.Number())
	})
	e.fields[d] = fields
	return fields
}

func (e *encoder) message(m protoreflect.Message) {
	// One lookup per oneof is much cheaper than one per member.
	var oneof protoreflect.OneofDescriptor
	var member protoreflect.FieldDescriptor
	for _, fd := range e.sortedFields(m.Descriptor()) {
		od := fd.ContainingOneof()
		if od != nil && od != oneof {
			oneof, member = od, m.WhichOneof(od)
		}
		isSet := fd == member || (od == nil && m.Has(fd))
		if !isSet {
			continue
		}
		e.uvarint(uint64(fd.Number()))
		v := m.Get(fd)
		switch {
		case fd.IsList():
			e.list(fd, v.List())
		case fd.IsMap():
			e.mapping(fd, v.Map())
		default:
			e.scalar(fd, v)
		}
	}
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		e.uvarint(unknownFields)
		e.bytes(unknown)
	}
	e.uvarint(0)
}

func (e *encoder) list(fd protoreflect.FieldDescriptor, l protoreflect.List) {
	e.uvarint(uint64(l.Len()))
	for i := range l.Len() {
		e.scalar(fd, l.Get(i))
	}
}

func (e *encoder) mapping(fd protoreflect.FieldDescriptor, m protoreflect.Map) {
	keys := make([]protoreflect.MapKey, 0, m.Len())
	m.Range(func(k protoreflect.MapKey, _ protoreflect.Value) bool {
		keys = append(keys, k)
		return true
	})
	slices.SortFunc(keys, func(a, b protoreflect.MapKey) int { return strings.Compare(a.String(), b.String()) })
	e.uvarint(uint64(len(keys)))
	for _, k := range keys {
		e.scalar(fd.MapKey(), k.Value())
		e.scalar(fd.MapValue(), m.Get(k))
	}
}

func (e *encoder) scalar(fd protoreflect.FieldDescriptor, v protoreflect.Value) {
	switch fd.Kind() {
	case protoreflect.BoolKind:
		if v.Bool() {
			e.buf = append(e.buf, 1)
		} else {
			e.buf = append(e.buf, 0)
		}
	case protoreflect.EnumKind:
		e.buf = binary.AppendVarint(e.buf, int64(v.Enum()))
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind,
		protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind:
		e.buf = binary.AppendVarint(e.buf, v.Int())
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind,
		protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		e.uvarint(v.Uint())
	case protoreflect.FloatKind, protoreflect.DoubleKind:
		e.buf = binary.BigEndian.AppendUint64(e.buf, math.Float64bits(v.Float()))
	case protoreflect.StringKind:
		e.str(v.String())
	case protoreflect.BytesKind:
		e.bytes(v.Bytes())
	case protoreflect.MessageKind, protoreflect.GroupKind:
		e.message(v.Message())
	}
}
