package actors

import (
	"time"

	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// QuestionLease is how long a question lasts without a renewal. Each leader counts from its election, so
// time without a quorum does not count.
const QuestionLease = 15 * time.Second

// A renewal is a revision of a question, and when this leader first saw it.
type renewal struct {
	revision uint64
	at       instant
}

// spawnQuestion starts the actor that ends a question once nobody watches it, or its time is up.
func (l *Leader) spawnQuestion(id string) (actor.Ref[rowMsg], error) {
	return l.spawnRow(l.questions, id, "question", func() rowSpec {
		var state proposalState
		var last renewal
		return rowSpec{
			decide: func(ctx *actor.Ctx[rowMsg], result outcome) (d decision) {
				row, _ := l.cfg.Replicator.Root().Question(id)
				now := l.clock.now()
				last, d = decideQuestion(row, last, now, l.cfg.Now())
				state, d = state.throttle(d, id, now, result, &l.cfg.Limits)
				for _, c := range d.Commands {
					ctx.Logger().Info("ending question", "id", id, "unwatched", c.GetEndQuestion().SeenModifyRevision != nil)
				}
				return d
			},
		}
	})
}

// decideQuestion decides about a question, which is nil if it has ended.
func decideQuestion(row *commandv1.QuestionRow, last renewal, now instant, wall time.Time) (renewal, decision) {
	if row == nil {
		return last, decision{Done: true}
	}
	if row.GetModifyRevision() != last.revision {
		last = renewal{row.GetModifyRevision(), now}
	}
	op := &commandv1.EndQuestion{Id: row.GetId()}
	switch untilEnd, untilLapse := time.Unix(0, row.GetEndsAt()).Sub(wall), QuestionLease-now.sub(last.at); {
	case untilEnd <= 0:
		// No renewal can help.
	case untilLapse <= 0:
		op.SeenModifyRevision = &last.revision
	default:
		return last, decision{Wake: min(untilEnd, untilLapse)}
	}
	return last, decision{Commands: []*commandv1.Command{{Op: &commandv1.Command_EndQuestion{EndQuestion: op}}}}
}
