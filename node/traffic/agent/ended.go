package agent

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/internal/actor"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// lookEvery is how often the manager is asked about an intercept that agents are
// not shown: native connections end with it, and have to within two seconds.
const lookEvery = time.Second

// findEnded looks for intercepts that there are no more, to end what is open of
// them. Agents are not shown those whose owner is away either, whose connections go
// on; the manager can tell the two apart.
func (a *agentActor) findEnded(ctx *actor.Ctx[Msg]) {
	if a.pod == nil || !a.current {
		return
	}
	shown := make(map[string]bool, len(a.list))
	for _, i := range a.list {
		shown[i.GetId()] = true
	}
	for _, id := range a.pod.routes.open() {
		if shown[id] || a.looking[id] {
			continue
		}
		a.looking[id] = true
		pool := a.cfg.Pool
		ctx.Go("look for "+id, func(ctx context.Context) Msg {
			ctx, cancel := context.WithTimeout(ctx, callTimeout)
			defer cancel()
			conn, err := pool.Current().Control()
			if err == nil {
				_, err = managersvc.NewManagerClient(conn).GetIntercept(ctx, &manager.GetInterceptRequest{Name: id})
			}
			return lookedFor{id, status.Code(err) == codes.NotFound}
		})
	}
}

func (a *agentActor) onLookedFor(ctx *actor.Ctx[Msg], m lookedFor) {
	if m.gone {
		delete(a.looking, m.intercept)
		a.pod.routes.end(m.intercept)
		return
	}
	ctx.After(lookEvery, lookAgain{m.intercept})
}
