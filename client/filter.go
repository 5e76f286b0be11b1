package client

import (
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/http/httpfilter"
)

// An HTTPFilter selects the HTTP/1.x, h2c and gRPC requests that satisfy all of its
// nonempty fields. It cannot see into TLS. The zero value selects whole connections.
type HTTPFilter struct {
	// Headers maps header names to required values. As in Telepresence, a value with a
	// regular expression metacharacter is an unanchored RE2 expression; see [ExactValue].
	Headers map[string]string
	// Paths lists the accepted paths, in which * stands for any text. The forms
	// ":path-equal:P", ":path-prefix:P" and ":path-regex:RE" are accepted too. The path
	// of a gRPC call is /package.Service/Method.
	Paths []string
	// Methods lists the accepted methods, such as "GET".
	Methods []string
	// Key requires the header "trivet: Key", or trivet=Key in the W3C baggage or as a cookie.
	// It takes precedence over the filters of other users. See [Context.Key].
	Key string
}

// ExactValue returns the value for [HTTPFilter.Headers] that matches only s.
func ExactValue(s string) string { return httpfilter.Exact(s) }

// String describes the filter, and is empty for the zero value.
func (f HTTPFilter) String() string { return httpfilter.ShapeOf(f.headerFilters(), f.Paths).String() }

// headerFilters returns the headers, methods and key in the form of package httpfilter.
func (f HTTPFilter) headerFilters() map[string]string {
	return httpfilter.Headers(f.Headers, f.Methods, f.Key)
}

func (f HTTPFilter) isSet() bool { return len(f.Headers)+len(f.Paths)+len(f.Methods)+len(f.Key) > 0 }

func (f HTTPFilter) validate() error {
	if _, err := httpfilter.Parse(f.headerFilters(), f.Paths); err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err).WithHint(httpfilter.SyntaxHint)
	}
	return nil
}
