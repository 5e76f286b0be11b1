//go:build linux

package egress

import (
	"net/netip"
	"slices"
	"sync"
	"time"

	"trivet/cluster/catalog"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// indexTTL is how long an unused index is kept. It pins a state in memory.
const indexTTL = time.Minute

// State provides the replicated state that Pods indexes.
type State interface {
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Pods indexes pods by address. It is safe for concurrent use.
type Pods struct {
	state     State
	authority catalog.Authority

	mu     sync.Mutex
	byIP   map[netip.Addr][]pod // guarded by mu; nil while unused
	cur    *fsm.Cursor          // guarded by mu
	expiry *time.Timer          // guarded by mu
}

// NewPods returns an index of state that is built on first use. If authority is not
// nil, it replaces the index.
func NewPods(state State, authority catalog.Authority) *Pods {
	return &Pods{state: state, authority: authority}
}

// A pod was reported by an agent if session is set, and otherwise by a node.
type pod struct {
	namespace, workload, session string
	// host marks a pod that shares its node's address.
	host bool
	// upstream marks a report by an agent without a certificate.
	upstream bool
}

// findOwners returns the pods or the Service at an address. With an authority, the
// addresses that nodes and agents claim do not count.
func (p *Pods) findOwners(to netip.AddrPort) (found []pod) {
	if p.authority == nil {
		return p.lookup(to.Addr())
	}
	for _, owner := range p.authority.OwnersOf(to) {
		x := pod{namespace: owner.Namespace, workload: owner.Name}
		// A pod can claim the UID of a static pod.
		a, ok := p.state.Root().AgentOfPod(owner.Pod.GetUid())
		if ok && !a.GetUpstream() && a.GetAgent().GetNamespace() == owner.Namespace {
			x.session = a.GetId()
		}
		found = append(found, x)
	}
	return found
}

// lookup returns the pods at ip. Agents without a certificate are included only if
// no trusted pod has the address, so that they cannot hijack its connections.
func (p *Pods) lookup(ip netip.Addr) []pod {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.syncLocked()
	found := p.byIP[ip]
	trusted := slices.DeleteFunc(slices.Clone(found), func(x pod) bool { return x.upstream })
	if len(trusted) == 0 {
		return slices.Clone(found)
	}
	return trusted
}

func (p *Pods) syncLocked() {
	if p.byIP == nil {
		root := p.state.Root()
		p.cur = p.state.WatchFrom(root)
		p.rebuildLocked(root)
		p.expiry = time.AfterFunc(indexTTL, p.drop)
	}
	p.expiry.Reset(indexTTL)
	b := p.cur.Next()
	if b.Full {
		p.rebuildLocked(b.Root)
		return
	}
	for _, e := range b.Events {
		p.applyEventLocked(e)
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
		p.updateLocked(podsOfSession(row), true)
	}
	for row := range root.Workloads {
		p.updateLocked(podsOfWorkload(row), true)
	}
}

func (p *Pods) applyEventLocked(e fsm.Event) {
	switch e.Table {
	case fsm.TableSessions:
		before, _ := e.Old.(*commandv1.SessionRow)
		after, _ := e.New.(*commandv1.SessionRow)
		p.updateLocked(podsOfSession(before), false)
		p.updateLocked(podsOfSession(after), true)
	case fsm.TableWorkloads:
		before, _ := e.Old.(*commandv1.WorkloadRow)
		after, _ := e.New.(*commandv1.WorkloadRow)
		p.updateLocked(podsOfWorkload(before), false)
		p.updateLocked(podsOfWorkload(after), true)
	}
}

// updateLocked adds or removes pods. Duplicates are kept, because two pods of a
// workload may share an address.
func (p *Pods) updateLocked(pods []podAddr, add bool) {
	for _, l := range pods {
		if add {
			p.byIP[l.ip] = append(p.byIP[l.ip], l.pod)
			continue
		}
		list := p.byIP[l.ip]
		if i := slices.Index(list, l.pod); i >= 0 {
			list = slices.Delete(list, i, i+1)
		}
		p.byIP[l.ip] = list
		if len(list) == 0 {
			delete(p.byIP, l.ip)
		}
	}
}

type podAddr struct {
	ip netip.Addr
	pod
}

func podsOfSession(row *commandv1.SessionRow) []podAddr {
	a := row.GetAgent()
	if ip := parsePodIP(a.GetPodIp()); a != nil && ip.IsValid() {
		return []podAddr{{ip, pod{namespace: a.GetNamespace(), workload: a.GetName(), session: row.GetId(), upstream: row.GetUpstream()}}}
	}
	return nil
}

func podsOfWorkload(row *commandv1.WorkloadRow) (out []podAddr) {
	for _, reported := range row.GetPods() {
		if ip := parsePodIP(reported.GetIp()); ip.IsValid() {
			out = append(out, podAddr{ip, pod{namespace: row.GetNamespace(), workload: row.GetName(), host: reported.GetHostNetwork()}})
		}
	}
	return out
}

// parsePodIP returns the zero Addr unless text is a routable unicast address.
func parsePodIP(text string) netip.Addr {
	ip, err := netip.ParseAddr(text)
	if err != nil || ip.IsLoopback() || ip.IsLinkLocalUnicast() || ip.IsUnspecified() || ip.IsMulticast() {
		return netip.Addr{}
	}
	return ip.Unmap().WithZone("")
}
