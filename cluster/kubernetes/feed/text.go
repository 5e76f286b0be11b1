package feed

import (
	"reflect"
	"strings"
	"unicode/utf8"
)

// repairText replaces invalid UTF-8 in the exported strings that v leads to, as Kubernetes does
// when it sends JSON. It passes such text on in protobuf, and trivet could then encode no message
// that includes it, however many other namespaces share that message.
func repairText(v reflect.Value) {
	switch v.Kind() {
	case reflect.String:
		if v.CanSet() && !utf8.ValidString(v.String()) {
			v.SetString(repair(v.String()))
		}
	case reflect.Pointer:
		repairText(v.Elem())
	case reflect.Slice:
		for i := 0; i < v.Len() && v.Type().Elem().Kind() != reflect.Uint8; i++ {
			repairText(v.Index(i))
		}
	case reflect.Struct:
		repairFields(v)
	case reflect.Map:
		// Kubernetes validates the keys, and only these maps hold free text.
		texts, _ := v.Interface().(map[string]string)
		for key, text := range texts {
			texts[key] = repair(text)
		}
	default:
	}
}

func repairFields(v reflect.Value) {
	for i := range v.NumField() {
		if field := v.Field(i); field.CanSet() {
			repairText(field)
		}
	}
}

func repair(s string) string { return strings.ToValidUTF8(s, string(utf8.RuneError)) }
