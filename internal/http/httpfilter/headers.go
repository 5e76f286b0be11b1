package httpfilter

import (
	"maps"
	"strings"
)

// Headers returns the header filters that also require one of methods and the baggage
// key, each unless it is empty. It does not modify headers.
func Headers(headers map[string]string, methods []string, key string) map[string]string {
	out := make(map[string]string, len(headers))
	maps.Copy(out, headers)
	if len(methods) > 0 {
		out[MethodHeader] = strings.ToUpper(strings.Join(methods, ","))
	}
	if key != "" {
		out[KeyHeader] = key
	}
	return out
}
