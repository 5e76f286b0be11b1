package appapi

import (
	"net/http"
	"net/url"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
)

const (
	// PortVariable is the environment variable that holds the port of the API.
	PortVariable = "TELEPRESENCE_API_PORT"
	// IDVariable holds the ID of a local process's intercept, to be sent as CallerHeader.
	IDVariable = "TELEPRESENCE_INTERCEPT_ID"
	// CallerHeader names the intercept for which a local process asks.
	CallerHeader = "X-Telepresence-Caller-Intercept-Id"
)

// Info is the response of /intercept-info.
type Info struct {
	// Intercepted is set in a pod if any intercept takes the message, and on a developer's
	// machine if the caller's does.
	Intercepted bool `json:"intercepted"`
	// ClientSide is set on a developer's machine.
	ClientSide bool `json:"clientSide"`
	// Metadata is that of the intercept that takes the message.
	Metadata map[string]string `json:"metadata,omitempty"`
}

// A Message is a queue message that an application asks about. It is not safe for concurrent use.
type Message struct {
	// Caller is the value of CallerHeader, or "".
	Caller string

	port    uint16 // 0 stands for any
	request http1.Request
}

// NewMessage returns a message with the given decoded path and headers. If port is not 0,
// it matches only the intercepts of that container port.
func NewMessage(path string, port uint16, header http.Header) *Message {
	m := &Message{Caller: header.Get(CallerHeader), port: port}
	m.request.Target = []byte(url.PathEscape(path)) // filters decode it
	for name, values := range header {
		for _, value := range values {
			m.request.Fields = append(m.request.Fields, http1.Field{Name: []byte(name), Value: []byte(value)})
		}
	}
	return m
}

// Matches reports whether an intercept of port with filter, which may be nil, selects m.
// A message has no method, so it matches no filter that requires one.
func (m *Message) Matches(port uint16, filter *httpfilter.Filter) bool {
	return (m.port == 0 || m.port == port) && filter.Match(&m.request)
}
