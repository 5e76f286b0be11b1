// Package agent puts a traffic agent beside a pod: no restart, no sidecar, one
// agentActor here that speaks the published contract for it.
//
// # What an agent does
//
// It arrives at the manager with a session of its own, keeps that session
// alive, and follows the intercepts of its workload. When a server goes away
// it turns to another one and resumes the session there. A waiting intercept
// that this pod can serve is armed, and only then approved; one that it cannot
// serve is refused with the reason; of several for the same port the one being
// served stays, else the first by id. What the manager last said holds while
// no server can be reached.
//
// Which intercept is served and what is answered to the others is decided by a
// pure function (decide); the actor carries it out.
//
// # What becomes of a stolen connection
//
// Tunnels owns every stolen connection of the process, whatever happens to the
// agent that it came by:
//
//   - it opens a tunnel to the owner of the intercept, and reads nothing from
//     the visitor before the owner's end says that it reached its target, so
//     an attempt that fails costs nothing and the next server is tried;
//   - five seconds after it was accepted it goes to the app (with replace: is
//     reset);
//   - a target that cannot be reached resets the visitor at once, and so does a
//     tunnel that breaks later: a truncated stream never ends cleanly;
//   - one that no intercept wants any more goes to the app.
//
// Connections that wait are bounded per pod, open ones per process; each way
// out is counted with its reason.
//
// Connections that visitors had with the app before a port was intercepted stay with
// it, unless the intercept asks to end them, at once or when idle. Its owner is told
// how many there are.
//
// # Replaced apps
//
// An intercept with replace has the container paused that serves the port, where the
// source of workloads can do that, and is approved once it is. The container goes on
// when the intercept or the agent ends.
//
// # UDP
//
// What a visitor sends to one port of the pod is a connection too, a flow (package
// datagram). It waits for two seconds at most, and ends when nothing moved for a
// minute or the port is somebody else's: the visitor's next datagram begins another
// one. At a name server's port a flow ends with the answer.
//
// # Concurrency
//
// An agent's state belongs to its actor. What connections need of it (where
// they go, and as whom) they read from a table that the actor replaces as a
// whole. The backend is closed when neither the actor nor a connection that
// has yet to be placed uses it.
//
// # When another process takes the place
//
// The next process's agent arrives beside this one, and gets the same session. It
// attaches when this one has given the pod up (Yield), armed as it is: neither visitors
// nor the manager notice. Here, what was taken goes on; whether its intercepts are still
// there is asked for every second.
//
// # Clients in the pod
//
// Where the node's configuration asks for it, an agent serves published clients
// in its pod (package agentapi): an owner that is connected there is reached over
// that connection, every other one through the manager. What clients want to
// reach from a pod, there or by way of the manager, is dialled from the pod
// (package podnet), and owned by Tunnels too.
//
// # Not here
//
// Filters and copies are refused, each with its reason.
package agent
