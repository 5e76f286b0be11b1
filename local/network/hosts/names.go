package hosts

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"trivet/client"
	"trivet/local/network/hostsfile"
)

// An Endpoint is a name and a TCP port that the user has asked for, such as the host and port of a
// database outside the cluster.
type Endpoint struct {
	Name string
	Port uint16
}

// A host is a group of names that share one address.
type host struct {
	client.Host
	// name identifies it, and is resolved in the pod.
	name  string
	names []string
	addr  netip.Addr
}

// listHosts returns the hosts with their names, as a pod in the namespace knows them.
func listHosts(from client.Hosts, namespace string, extra []Endpoint) (hosts []*host) {
	seen := make(map[string]*host)
	add := func(h *host) {
		hosts = append(hosts, h)
		for _, name := range h.names {
			seen[name] = cmp.Or(seen[name], h)
		}
	}
	for _, h := range from.List {
		short := strings.TrimPrefix(h.Hostname+"."+h.Service, ".")
		name := short + "." + h.Namespace + ".svc"
		names := []string{name + "." + from.Domain, name, short + "." + h.Namespace}
		if h.Namespace == namespace {
			names = append(names, short)
		}
		// Pods can have the same host name.
		if seen[name] == nil {
			add(&host{Host: h, name: name, names: names})
		}
	}
	for _, e := range extra {
		if seen[e.Name] == nil {
			add(&host{name: e.Name, names: []string{e.Name}})
		}
		seen[e.Name].TCP = append(slices.Clip(seen[e.Name].TCP), e.Port)
	}
	// Pod "a" of Service "b" and Service "a" in namespace "b" are both "a.b".
	for _, h := range hosts {
		h.names = slices.DeleteFunc(h.names, func(name string) bool { return seen[name] != h })
	}
	return hosts
}

// assignAddresses gives each host an address. previous has the addresses in use by name, and
// records has the records of all sessions.
func assignAddresses(hosts []*host, cluster string, previous map[string]netip.Addr, records []hostsfile.Record) {
	used, recorded := make(map[netip.Addr]bool), make(map[netip.Addr][]string)
	for _, addr := range previous {
		used[addr] = true
	}
	for _, r := range records {
		recorded[r.Addr] = append(recorded[r.Addr], r.Name)
	}
	for _, h := range hosts {
		h.addr = previous[h.name]
		for attempt := 0; !h.addr.IsValid(); attempt++ {
			addr := hashAddress(cluster, h.name, attempt)
			meansOther := len(recorded[addr]) > 0 && !slices.Contains(recorded[addr], h.name)
			if !used[addr] && !meansOther {
				h.addr, used[addr] = addr, true
			}
		}
	}
}

// hashAddress returns an address in [hostsfile.Range] that does not look like a network or a broadcast.
func hashAddress(cluster, name string, attempt int) netip.Addr {
	sum := sha256.Sum256(fmt.Appendln(nil, cluster, name, attempt))
	addr := hostsfile.Range.Addr().As4()
	offset := binary.BigEndian.Uint32(sum[:]) >> hostsfile.Range.Bits()
	binary.BigEndian.PutUint32(addr[:], binary.BigEndian.Uint32(addr[:])|offset)
	addr[3] = 1 + addr[3]%254
	return netip.AddrFrom4(addr)
}
