package bpfobject

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"trivet/internal/config"
)

// Params returns the variables that [SetParam] accepts: globals declared const volatile,
// and writable globals, which some loaders set instead.
func Params(spec *ebpf.CollectionSpec) []Variable {
	return slices.DeleteFunc(Variables(spec), func(v Variable) bool {
		if strings.HasPrefix(v.Name, "trivet_") || Members(v.Type) != nil {
			return true
		}
		if IsReadOnly(v.Section) {
			return !isVolatile(v.Type) // the compiler may have inlined the value
		}
		_, pointer := btf.UnderlyingType(v.Type).(*btf.Pointer)
		return pointer || spec.Variables[v.Name] == nil
	})
}

func isVolatile(t btf.Type) bool {
	for range MaxDepth {
		switch inner := t.(type) {
		case *btf.Volatile:
			return true
		case *btf.Const:
			t = inner.Type
		case *btf.Array:
			t = inner.Type
		case *btf.Typedef:
			t = inner.Type
		}
	}
	return false
}

// SetParams calls [SetParam] for each value.
func SetParams[S ~string](spec *ebpf.CollectionSpec, values map[string]S, ofGuest []string) (err error) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		err = errors.Join(err, SetParam(spec, name, string(values[name]), ofGuest...))
	}
	return err
}

// SetParam parses text as a value of the named variable's type, and makes it the
// variable's initial value in spec. Array elements are separated by commas. name may also be an
// array map with one entry, which objects for kernels without global variables use. ofGuest
// lists the module's other parameters, which the object need not have.
func SetParam(spec *ebpf.CollectionSpec, name, text string, ofGuest ...string) error {
	if m := spec.Maps[name]; m != nil && m.Type == ebpf.Array && m.MaxEntries == 1 && m.Value != nil && m.ValueSize <= 8 {
		value := make([]byte, m.ValueSize)
		if err := encodeValue(value, m.Value, text); err != nil {
			return fmt.Errorf("parameter %s: invalid value %q: %w", name, text, err)
		}
		m.Contents = []ebpf.MapKV{{Key: uint32(0), Value: value}}
		return nil
	}
	var names []string
	for _, v := range Params(spec) {
		names = append(names, v.Name)
		if v.Name != name {
			continue
		}
		clear(v.Value)
		if err := encodeValue(v.Value, v.Type, text); err != nil {
			return fmt.Errorf("parameter %s: invalid value %q: %w", name, text, err)
		}
		if global := spec.Variables[name]; global != nil {
			global.Value = v.Value
		}
		return nil
	}
	if slices.Contains(ofGuest, name) {
		return nil
	}
	names = append(slices.DeleteFunc(names, func(name string) bool { return slices.Contains(ofGuest, name) }), ofGuest...)
	return fmt.Errorf("unknown parameter %q; the module has %s", name, cmp.Or(strings.Join(names, ", "), "none"))
}

func encodeValue(out []byte, t btf.Type, text string) error {
	array, ok := btf.UnderlyingType(t).(*btf.Array)
	if !ok {
		return encodeScalar(out, t, text)
	}
	size := Sizeof(array.Type)
	if addr, err := netip.ParseAddr(text); err == nil && !IsChar(array.Type) && addr.BitLen() == 8*len(out) {
		copy(out, addr.AsSlice())
		return nil
	}
	// An array of bytes takes text, unless the text starts like a list of numbers.
	startsWithNumber := text != "" && strings.ContainsAny(text[:1], "-0123456789")
	isBytes := size == 1 && !isBool(array.Type)
	if text == "" || IsChar(array.Type) || (isBytes && !startsWithNumber) {
		// The last byte must remain NUL.
		if copy(out, text) == len(out) {
			return fmt.Errorf("want at most %d bytes", len(out)-1)
		}
		return nil
	}
	items := strings.Split(text, ",")
	if size == 0 || len(items) > len(out)/size {
		return fmt.Errorf("want at most %d elements", array.Nelems)
	}
	for i, item := range items {
		if err := encodeScalar(out[i*size:][:size], array.Type, strings.TrimSpace(item)); err != nil {
			return err
		}
	}
	return nil
}

func isBool(t btf.Type) bool {
	i, ok := btf.UnderlyingType(t).(*btf.Int)
	return ok && i.Encoding == btf.Bool
}

// IsBigEndian reports whether t is one of the kernel's big-endian integer types.
func IsBigEndian(t btf.Type) bool {
	_, typedefs := Unwrap(t)
	return slices.ContainsFunc(typedefs, func(name string) bool { return name == "__be16" || name == "__be32" || name == "__be64" })
}

func encodeScalar(out []byte, t btf.Type, text string) error {
	if addr, err := netip.ParseAddr(text); err == nil && addr.BitLen() == 8*len(out) {
		copy(out, addr.AsSlice())
		return nil
	}
	n, err := parseScalar(t, min(8*len(out), 64), text)
	copy(out, binary.LittleEndian.AppendUint64(nil, n))
	if IsBigEndian(t) {
		slices.Reverse(out)
	}
	return err
}

func parseScalar(t btf.Type, bits int, text string) (uint64, error) {
	switch t := btf.UnderlyingType(t).(type) {
	case *btf.Int:
		if t.Encoding != btf.Bool {
			return parseInteger(text, bits, t.Encoding == btf.Signed)
		}
		b, err := config.ParseBool(text)
		if err != nil {
			return 0, errors.New("want true or false")
		}
		if b {
			return 1, nil
		}
		return 0, nil
	case *btf.Pointer:
		return parseInteger(text, bits, false)
	case *btf.Enum:
		var names []string
		for _, v := range t.Values {
			if strings.EqualFold(v.Name, text) || strconv.FormatInt(int64(v.Value), 10) == text {
				return v.Value, nil
			}
			names = append(names, v.Name)
		}
		return 0, fmt.Errorf("want one of %s", strings.Join(names, ", "))
	}
	return 0, errors.New("only integers, booleans, enums, strings and arrays of scalars can be set")
}

func parseInteger(text string, bits int, signed bool) (uint64, error) {
	limit := uint64(math.MaxUint64) >> (64 - bits)
	if signed {
		n, err := strconv.ParseInt(text, 0, bits)
		if err != nil {
			return 0, fmt.Errorf("want an integer from -%d to %d", limit/2+1, limit/2)
		}
		return uint64(n), nil
	}
	n, err := strconv.ParseUint(text, 0, bits)
	if err != nil {
		return 0, fmt.Errorf("want an integer from 0 to %d", limit)
	}
	return n, nil
}

// Describe returns the type and the initial value of a parameter, such as
// "pid_t = 0".
func (v Variable) Describe() string {
	name := func(t btf.Type) string { return cmp.Or(btf.QualifiedType(t).TypeName(), "integer") }
	var word [8]byte
	unused := 64 - 8*copy(word[:], v.Value)
	n := binary.LittleEndian.Uint64(word[:])
	var value any = n
	switch t := btf.UnderlyingType(v.Type).(type) {
	case *btf.Array:
		return fmt.Sprintf("%s[%d]", name(t.Type), t.Nelems)
	case *btf.Enum:
		if i := slices.IndexFunc(t.Values, func(e btf.EnumValue) bool { return e.Value == n }); i >= 0 {
			value = t.Values[i].Name
		}
	case *btf.Int:
		switch t.Encoding {
		case btf.Bool:
			value = n != 0
		case btf.Signed:
			value = int64(n) << unused >> unused
		}
	}
	return fmt.Sprintf("%s = %v", name(v.Type), value)
}
