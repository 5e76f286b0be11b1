// This file converts actor snapshots to operator API messages.

package actor

import (
	"google.golang.org/protobuf/types/known/timestamppb"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

// MaxChildren is the number of children per supervisor that the API reports. A
// leader may have tens of thousands.
const MaxChildren = 50

// EncodeSnapshot converts s and its descendants.
func EncodeSnapshot(s Snapshot) *operatorv1.Actor {
	a := &operatorv1.Actor{
		Name:             s.Name,
		Kind:             s.Kind,
		State:            string(s.State),
		Restarts:         s.Restarts,
		LastFailure:      fromFailure(s.LastFailure),
		ChildFailures:    s.ChildFailures,
		LastChildFailure: fromFailure(s.LastChildFailure),
		MailboxDepth:     uint32(s.MailboxDepth),
		MailboxCapacity:  uint32(s.MailboxCapacity),
		OmittedChildren:  uint32(s.OmittedChildren),
	}
	for _, child := range s.Children {
		a.Children = append(a.Children, EncodeSnapshot(child))
	}
	return a
}

func fromFailure(f Failure) *operatorv1.ActorFailure {
	if f.Time.IsZero() {
		return nil
	}
	return &operatorv1.ActorFailure{Actor: f.Actor, Message: f.Message, Time: timestamppb.New(f.Time)}
}
