package requests

import (
	"context"

	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

// An ownBuild sends requests to the user's build.
type ownBuild struct {
	verdict.Build
	history *inspector.History
	// sender is nil unless the build has an address. Its replays are in the history only once they are kept.
	sender *inspector.Sender
	// saved has the IDs of the finished replays that have come into the history by themselves, since the last settle.
	saved []string
}

// newOwnBuild returns the program at address, which may be empty, or else in a session or an intercept. The caller must close it.
func newOwnBuild(h *inspector.History, address string) *ownBuild {
	b := &ownBuild{history: h}
	b.CountRoundTrips = countInSessions(h)
	if address == "" {
		b.Send = b.sendToReceiver
		return b
	}
	b.sender = h.NewSender()
	to, invalid := inspector.ParseAddress(address)
	b.Send = func(ctx context.Context, r *inspector.Request) (inspector.Detail, error) {
		if invalid != nil {
			return inspector.Detail{}, invalid
		}
		return b.sender.SendTo(ctx, r, to)
	}
	return b
}

func (b *ownBuild) sendToReceiver(ctx context.Context, r *inspector.Request) (inspector.Detail, error) {
	d, err := b.history.Send(ctx, r)
	if err == nil && !d.Pending {
		b.saved = append(b.saved, d.ID)
	}
	return d, err
}

// skim says whether the status is all that matters of a plain success.
func (b *ownBuild) skim(skims bool) {
	if b.sender != nil {
		b.sender.Skims = skims
	}
}

// settle leaves none of the latest replays in the history, apart from d if keep is set.
func (b *ownBuild) settle(d inspector.Detail, keep bool) error {
	for _, id := range b.saved {
		if id != d.ID || !keep {
			_ = b.history.Remove(id) // it expires anyway
		}
	}
	b.saved = nil
	if keep && b.sender != nil {
		return b.sender.Keep(d)
	}
	return nil
}

// share says whether reads may share a connection.
func (b *ownBuild) share(shares bool) {
	if b.sender != nil {
		b.sender.Shares = shares
	}
}

// mayHaveMixedUp is [inspector.Sender.MayHaveMixedUp].
func (b *ownBuild) mayHaveMixedUp() bool { return b.sender != nil && b.sender.MayHaveMixedUp() }

func (b *ownBuild) close() {
	if b.sender != nil {
		b.sender.Close()
	}
}
