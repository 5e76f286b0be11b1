//go:build linux

package forward

import "fmt"

// Why the requests of a port cannot be read. Each follows "port N" in a message.
const (
	NotHTTP = "is not plain HTTP"
	usesTLS = "uses TLS"
)

// RecordHTTP notes that port has received a request. From then on it counts as an HTTP port,
// whatever other callers send to it.
func (p *Pod) RecordHTTP(port Port) {
	if old, known := p.unreadable.Swap(port, ""); known && old != "" {
		p.signalUnreadable()
	}
}

// RecordUnreadable tells the owner of r, once, that its port has a connection without readable requests.
func (p *Pod) RecordUnreadable(r Rule, cause string) {
	first, known := p.unreadable.LoadOrStore(r.Port, cause)
	if !known {
		p.signalUnreadable()
	}
	port := r.Port.Number
	switch {
	case first == "" && cause == usesTLS:
		p.Warn(r.Target, Warning{
			Message: fmt.Sprintf("port %d also receives TLS connections, whose requests cannot be read and go to the pod", port),
		})
	case first == "":
		// A stray connection to an HTTP port hides no request.
	case r.Catch != nil:
		p.Warn(r.Target, Warning{Message: fmt.Sprintf("port %d %s, so its requests cannot be caught", port, first)})
	case r.Wiretap:
		p.Warn(r.Target, Warning{Message: fmt.Sprintf("port %d %s, so no request can be selected for a copy", port, first)})
	default:
		w := Warning{
			Message: fmt.Sprintf("port %d %s, so your requests cannot be told from others, and all of them go to the pod", port, first),
		}
		if r.Transport == Carrier { // Telepresence has no such flag
			w.Hint = "start again with --all to take the traffic of all callers"
		}
		p.Warn(r.Target, w)
	}
}

// Unreadable returns why no request of port could be read so far, or "".
func (p *Pod) Unreadable(port Port) string {
	value, _ := p.unreadable.Load(port)
	cause, _ := value.(string)
	return cause
}

// UnreadableChanged receives a value when a result of [Pod.Unreadable] has changed.
func (p *Pod) UnreadableChanged() <-chan struct{} { return p.unreadableChanged }

func (p *Pod) signalUnreadable() {
	signal(p.unreadableChanged)
}
