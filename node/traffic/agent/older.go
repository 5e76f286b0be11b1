//go:build linux

package agent

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"trivet/internal/stringsx"
	"trivet/node/traffic/forward"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// maxCallers is the number of addresses that a report names.
const maxCallers = 3

// A namer tells the owners of a port about the older connections that they miss.
type namer struct {
	pod *forward.Pod
	// podName is without the namespace.
	podName string
	asker   *asker
}

// warnMissed names connections whose requests o would get if their callers reconnected.
func (n namer) warnMissed(o owner, conns string, count int) {
	w := forward.Warning{Message: fmt.Sprintf("requests to port %d of pod %s are missed on %s", o.Port.Number, n.podName, conns)}
	kind := carrierv1.Warning_OLDER_STAYING
	switch {
	case !canAsk(n.pod):
		w.Hint = "restart the callers; a node without root cannot ask them to reconnect"
	case n.asker.err() != nil:
		w.Hint = "restart the callers; the node cannot ask them to reconnect: " + n.asker.err().Error()
	case o.reconnect:
		kind = carrierv1.Warning_OLDER_ASKED
		w.Hint = "trivet asks the callers to reconnect after their next response, so send a missed request again"
	default:
		kind, w.Hint = carrierv1.Warning_OLDER_MISSED, "restart the callers" // trivet's own client knows a better way
	}
	if count > 0 {
		n.pod.WarnOlder(o.Target, w, kind, count)
	}
}

// noteIdle names the connections from callers that have sent nothing yet, and so may speak HTTP/2.
func (n namer) noteIdle(o owner, callers []netip.Addr) {
	if len(callers) == 0 || o.reconnect || o.Transport != forward.Carrier || !canAsk(n.pod) {
		return
	}
	text := fmt.Sprintf("port %d of pod %s has %s; requests there are missed if they use HTTP/2 or gRPC",
		o.Port.Number, n.podName, describeCallers(callers, "idle older connection"))
	n.pod.WarnOlder(o.Target, forward.Warning{Message: text}, carrierv1.Warning_OLDER_IDLE, len(callers))
}

// warnStaying names connections that --reconnect cannot move.
func (n namer) warnStaying(o owner, callers []netip.Addr, problem, hint string) {
	if len(callers) > 0 {
		conns := describeCallers(callers, "older connection")
		text := fmt.Sprintf("port %d of pod %s keeps %s: %s", o.Port.Number, n.podName, conns, problem)
		n.pod.WarnOlder(o.Target, forward.Warning{Message: text, Hint: hint}, carrierv1.Warning_OLDER_STAYING, len(callers))
	}
}

// describeCallers returns text such as "2 older connections from 10.0.0.1, 10.0.0.2". callers has an
// element for each connection.
func describeCallers(callers []netip.Addr, noun string) string {
	var names []string
	for _, addr := range slices.Compact(slices.SortedFunc(slices.Values(callers), netip.Addr.Compare)) {
		names = append(names, addr.String())
	}
	if len(names) > maxCallers {
		names = append(names[:maxCallers], "...")
	}
	return stringsx.Count(len(callers), noun) + " from " + strings.Join(names, ", ")
}
