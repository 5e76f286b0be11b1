package hosts

import (
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/network/hostsfile"
)

// maxListed is the number of names in a warning.
const maxListed = 8

// An omission is a reason why some names or ports do not work. The message precedes their list.
type omission struct{ message, hint string }

var (
	omittedReserved = omission{
		message: "these names could belong to the Internet or to this machine, and are left alone",
		hint:    "use NAME.NAMESPACE.svc, or insist on one with --also-proxy NAME:PORT",
	}
	omittedPortless = omission{
		message: "these Services declare no port, and have no name on this machine",
		hint:    "declare their ports, or pass --also-proxy NAME:PORT",
	}
	omittedExcess = omission{
		message: "there are too many Services, so some of these namespaces' are missing",
		hint:    "name those that you need with --also-proxy NAME.NAMESPACE:PORT",
	}
	omittedTaken = omission{
		message: "another session has these names, so they lead to its namespace or cluster",
		hint:    "use NAME.NAMESPACE within one cluster, or end the other session",
	}
)

// report warns about each omission when it begins.
func (p *Publisher) report(refused map[string]hostsfile.Cause) {
	found := make(map[omission]map[string]bool)
	add := func(o omission, names ...string) {
		for _, name := range names {
			if found[o] == nil {
				found[o] = make(map[string]bool)
			}
			found[o][name] = true
		}
	}
	add(omittedReserved, p.withheld...)
	add(omittedPortless, p.portless...)
	add(omittedExcess, p.cluster.Incomplete...)
	for name, cause := range refused {
		switch cause {
		case hostsfile.CauseTaken:
			add(omittedTaken, name)
		case hostsfile.CauseDefined:
			add(omission{
				message: "this machine already has these names, so they do not lead to the cluster",
				hint:    "use NAME.NAMESPACE.svc, or remove them from " + hostsfile.Path(),
			}, name)
		default:
			add(omittedReserved, name)
		}
	}
	for port, b := range p.blocked {
		address := fmt.Sprint(b.name, ":", port.Addr.Port())
		switch b.holder {
		case holderSocket:
			// The other session serves the port.
		case holderUnknown:
			message := fmt.Sprintf("cannot listen for these %s ports (%v)", strings.ToUpper(port.Network), rootCause(b.err))
			add(omission{message: message}, address)
		case holderServer:
			add(omission{message: "a local server has the same port, and gets the connections for", hint: p.suggestSharing()}, address)
		}
	}
	for o, names := range found {
		list := slices.DeleteFunc(slices.Sorted(maps.Keys(names)), func(name string) bool { return p.reported[o][name] })
		if len(list) > 0 {
			p.cfg.Warn(errs.Errorf(codes.FailedPrecondition, "%s: %s", o.message, joinNames(list)).WithHint("%s", o.hint))
		}
	}
	p.reported = found
}

func (p *Publisher) suggestSharing() string {
	switch {
	case p.cfg.Helper.CheckSharing() != nil:
		return "give that server another port, or give this container --cap-add NET_ADMIN"
	case runtime.GOOS == "windows":
		return "restart that server, which has reserved the port on all addresses"
	}
	return "make that server listen on 127.0.0.1, or run it as yourself"
}

// rootCause leaves out the address, which differs for each port.
func rootCause(err error) error {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}

// joinNames lists the shortest names, which are the ones that users type.
func joinNames(names []string) string {
	slices.SortStableFunc(names, func(a, b string) int { return strings.Count(a, ".") - strings.Count(b, ".") })
	shown := render.Map(names[:min(len(names), maxListed)], func(name string) string { return fmt.Sprintf("%.253s", render.Clean(name)) })
	if len(names) > maxListed {
		return fmt.Sprintf("%s and %d more", strings.Join(shown, ", "), len(names)-maxListed)
	}
	return strings.Join(shown, ", ")
}
