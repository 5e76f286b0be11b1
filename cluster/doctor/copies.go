//go:build linux

package doctor

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	peerv1 "trivet/proto/trivet/peer/v1"
)

type storedCopy struct {
	daemon  *peerv1.NodeCopy // immutable
	refused time.Time
}

// RecordCopy notes that a daemon at address was refused, because another one is connected as that registered node.
func (s *Service) RecordCopy(node, bootID, address string) {
	bootID = fmt.Sprintf("%.64s", strings.ToValidUTF8(bootID, "")) // it comes from the daemon, and is normally a UUID
	s.mu.Lock()
	defer s.mu.Unlock()
	s.copies[node] = storedCopy{&peerv1.NodeCopy{Node: node, BootId: bootID, Address: address}, time.Now()}
}

// listCopies returns the daemons that are still trying to connect, and forgets the others.
func (s *Service) listCopies() (list []*peerv1.NodeCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for node, c := range s.copies {
		if time.Since(c.refused) > findMaxSilence(s.cfg.Root()) {
			delete(s.copies, node)
		} else {
			list = append(list, c.daemon)
		}
	}
	return list
}

func (f *facts) checkCopies(n node) {
	for _, s := range f.servers {
		for _, c := range s.health.GetNodeCopies() {
			// A daemon that has registered since was only waiting for its predecessor to go.
			if c.GetNode() != n.target || c.GetBootId() == n.row.GetBootId() {
				continue
			}
			n.add("duplicate", critical, "stop the copy, and enroll its machine under a name of its own",
				"two daemons have this node's credentials: the one at %s serves the node, and the one at %s is refused",
				cmp.Or(n.reports["traffic"].GetAddress(), "an address that is not known yet"), c.GetAddress())
			return
		}
	}
}
