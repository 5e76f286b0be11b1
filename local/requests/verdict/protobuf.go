package verdict

import (
	"encoding/json"
	"fmt"
	"maps"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"trivet/local/requests/inspector"
)

// decodeProto returns the fields of a method's response by name. It returns them by number if method is nil,
// or if the message does not fit it.
func decodeProto(data []byte, method protoreflect.MethodDescriptor) any {
	if method != nil {
		message := dynamicpb.NewMessage(method.Output())
		if (proto.UnmarshalOptions{AllowPartial: true}).Unmarshal(data, message) == nil {
			return convertMessage(message)
		}
	}
	return decodeByNumber(data, 0)
}

// convertMessage returns a tree as from encoding/json. Unlike protojson, it keeps the fields that the schema
// lacks, because the schema is that of only one of the builds.
func convertMessage(m protoreflect.Message) any {
	object := map[string]any{}
	if inspector.IsProto(m.GetUnknown()) {
		maps.Copy(object, decodeByNumber(m.GetUnknown(), 0))
	}
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if field := fields.Get(i); m.Has(field) || !field.HasPresence() {
			object[string(field.Name())] = convertField(field, m.Get(field))
		}
	}
	if m.Descriptor().FullName() == "google.protobuf.Timestamp" {
		return convertTimestamp(object, "seconds", "nanos")
	}
	return object
}

func convertField(field protoreflect.FieldDescriptor, v protoreflect.Value) any {
	switch {
	case field.IsMap():
		entries := map[string]any{}
		for key, value := range v.Map().Range {
			entries[key.String()] = convertValue(field.MapValue(), value)
		}
		return entries
	case field.IsList():
		items := make([]any, v.List().Len())
		for i := range items {
			items[i] = convertValue(field, v.List().Get(i))
		}
		return items
	}
	return convertValue(field, v)
}

func convertValue(field protoreflect.FieldDescriptor, v protoreflect.Value) any {
	switch value := v.Interface().(type) {
	case protoreflect.Message:
		return convertMessage(value)
	case bool, string:
		return value
	case []byte:
		if field.ContainingMessage().FullName() == "google.protobuf.Any" && inspector.IsProto(value) {
			return decodeByNumber(value, 0)
		}
		return decodeData(string(value))
	case protoreflect.EnumNumber:
		if known := field.Enum().Values().ByNumber(value); known != nil {
			return string(known.Name())
		}
	}
	return decodeData(v.String()) // a number, or a word such as NaN
}

// convertTimestamp returns a message that has nothing but a plausible time as one value, and any other message as it is.
// Taken alone, the nanoseconds of two clocks have nothing in common.
func convertTimestamp(message map[string]any, secondsField, nanosField string) any {
	seconds, secondsErr := strconv.ParseInt(fmt.Sprint(message[secondsField]), 10, 64)
	nanos, nanosErr := strconv.ParseInt(fmt.Sprint(message[nanosField]), 10, 64)
	if len(message) != 2 || secondsErr != nil || nanosErr != nil {
		return message
	}
	if seconds < minUnixTime || seconds > maxUnixTime || nanos < 0 || time.Duration(nanos) >= time.Second {
		return message
	}
	return time.Unix(seconds, nanos).UTC().Format(time.RFC3339Nano)
}

// decodeByNumber returns the fields of a message by number.
func decodeByNumber(message []byte, depth int) map[string]any {
	repeated := map[int][]any{}
	for f := range inspector.ProtoFields(message, depth) {
		var v any = f.Text
		if f.Message != nil {
			v = convertTimestamp(decodeByNumber(f.Message, depth+1), "1", "2")
		} else if _, err := strconv.ParseInt(f.Text, 10, 64); err == nil {
			v = json.Number(f.Text)
		} else if text, err := strconv.Unquote(f.Text); err == nil {
			v = text
		}
		repeated[f.Number] = append(repeated[f.Number], v)
	}
	fields := map[string]any{}
	for number, values := range repeated {
		fields[strconv.Itoa(number)] = values
		if len(values) == 1 {
			fields[strconv.Itoa(number)] = values[0]
		}
	}
	return fields
}

// isMapEntry reports whether v is a message with no fields but 1 and 2, which hold a key and a value.
func isMapEntry(v any) bool {
	message, ok := v.(map[string]any)
	for number := range message {
		ok = ok && (number == "1" || number == "2")
	}
	return ok && len(message) > 0
}
