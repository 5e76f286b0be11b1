package egress

import (
	"net/netip"
	"slices"
	"sync"
	"time"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// forgetAfter is how long the index outlives its last use: it keeps a state in
// memory.
const forgetAfter = time.Minute

// State is what Pods follows.
type State interface {
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Pods finds pods by address. Its methods may be called from any goroutine.
type Pods struct {
	state State

	mu     sync.Mutex
	byIP   map[netip.Addr][]pod // guarded by mu; nil while nobody asks
	cur    *fsm.Cursor          // guarded by mu
	forget *time.Timer          // guarded by mu
}

// NewPods makes a Pods.
func NewPods(state State) *Pods { return &Pods{state: state} }

// pod is one that has an address: that of an agent, if session is set, or one
// that a node has reported.
type pod struct {
	namespace, session string
	// compat marks what an agent without a certificate says.
	compat bool
}

// at lists the pods with an address now. Agents without a certificate are among
// them only where nobody else is: else one could draw the connections to
// somebody's pod to itself.
func (p *Pods) at(ip netip.Addr) []pod {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.followLocked()
	found := p.byIP[ip]
	trusted := slices.DeleteFunc(slices.Clone(found), func(x pod) bool { return x.compat })
	if len(trusted) == 0 {
		return slices.Clone(found)
	}
	return trusted
}

// followLocked brings the index up to date.
func (p *Pods) followLocked() {
	if p.byIP == nil {
		root := p.state.Root()
		p.cur = p.state.WatchFrom(root)
		p.rebuildLocked(root)
		p.forget = time.AfterFunc(forgetAfter, p.drop)
	}
	p.forget.Reset(forgetAfter)
	b := p.cur.Next()
	if b.Full {
		p.rebuildLocked(b.Root)
		return
	}
	for _, e := range b.Events {
		p.changeLocked(e)
	}
}

func (p *Pods) drop() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.byIP, p.cur = nil, nil
}

func (p *Pods) rebuildLocked(root *fsm.Root) {
	p.byIP = make(map[netip.Addr][]pod)
	for row := range root.Sessions {
		p.eachLocked(podsOfSession(row), true)
	}
	for row := range root.Workloads {
		p.eachLocked(podsOfWorkload(row), true)
	}
}

func (p *Pods) changeLocked(e fsm.Event) {
	switch e.Table {
	case fsm.TableSessions:
		before, _ := e.Old.(*commandv1.SessionRow)
		after, _ := e.New.(*commandv1.SessionRow)
		p.eachLocked(podsOfSession(before), false)
		p.eachLocked(podsOfSession(after), true)
	case fsm.TableWorkloads:
		before, _ := e.Old.(*commandv1.WorkloadRow)
		after, _ := e.New.(*commandv1.WorkloadRow)
		p.eachLocked(podsOfWorkload(before), false)
		p.eachLocked(podsOfWorkload(after), true)
	}
}

// eachLocked adds or removes pods. Two pods of a workload may have one address,
// so equal entries count.
func (p *Pods) eachLocked(pods []located, add bool) {
	for _, l := range pods {
		if add {
			p.byIP[l.ip] = append(p.byIP[l.ip], l.pod)
			continue
		}
		list := p.byIP[l.ip]
		if i := slices.Index(list, l.pod); i >= 0 {
			list = slices.Delete(list, i, i+1)
		}
		if p.byIP[l.ip] = list; len(list) == 0 {
			delete(p.byIP, l.ip)
		}
	}
}

// located is a pod and its address.
type located struct {
	ip netip.Addr
	pod
}

func podsOfSession(row *commandv1.SessionRow) []located {
	a := row.GetAgent()
	if ip := address(a.GetPodIp()); a != nil && ip.IsValid() {
		return []located{{ip, pod{a.GetNamespace(), row.GetId(), row.GetCompat()}}}
	}
	return nil
}

func podsOfWorkload(row *commandv1.WorkloadRow) (out []located) {
	for _, reported := range row.GetPods() {
		if ip := address(reported.GetIp()); ip.IsValid() {
			out = append(out, located{ip, pod{namespace: row.GetNamespace()}})
		}
	}
	return out
}

// address reads a pod's; invalid if it is none that anybody could dial.
func address(text string) netip.Addr {
	ip, err := netip.ParseAddr(text)
	if err != nil || ip.IsLoopback() || ip.IsLinkLocalUnicast() || ip.IsUnspecified() || ip.IsMulticast() {
		return netip.Addr{}
	}
	return ip.Unmap().WithZone("")
}
