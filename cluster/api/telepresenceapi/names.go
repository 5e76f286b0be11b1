//go:build linux

package telepresenceapi

import (
	"strings"
	"time"

	"trivet/proto/telepresence/manager"
)

// zeroTime makes Touch use the current time.
var zeroTime time.Time

// agentSessionPrefix precedes the pod UID in an agent's session ID.
const agentSessionPrefix = "agent:"

// matchesAgent reports whether a certificate name,
// <namespace>/<kind>/<workload>/<pod uid>, identifies the agent.
func matchesAgent(name string, info *manager.AgentInfo) bool {
	p := strings.Split(name, "/")
	return len(p) == 4 && p[0] == info.GetNamespace() && p[2] == info.GetName() &&
		strings.EqualFold(p[1], info.GetKind()) && p[3] == info.GetPodUid()
}
