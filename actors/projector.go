package actors

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	"trivet/internal/config/settings"
)

const (
	// projectorBudget bounds the work per message, in client sessions. A row with an
	// actor may need a spawn and costs actorCost.
	projectorBudget = 2048
	actorCost       = 32
	// hintRetryDelay is the delay before resending a hint to a full mailbox.
	hintRetryDelay = 50 * time.Millisecond
)

// projectorMsg is a message to the projector.
type projectorMsg int

const (
	stateChanged projectorMsg = iota // the cursor has events
	kicked                           // Leader.owners or Leader.dirty has new entries
	resumeWork                       // continues work that exceeded the budget
	retryHints                       // offers deferred hints again
)

// rowEntry is a running actor and the create revision of its row.
type rowEntry struct {
	ref     actor.Ref[rowMsg]
	created uint64
}

// directory holds the row actors. Like them, it survives a restart of the
// projector, which is its only user.
type directory map[rowKey]rowEntry

// rowKey identifies a row.
type rowKey struct {
	table fsm.Table
	id    string
}

func compareKeys(a, b rowKey) int {
	return cmp.Or(cmp.Compare(a.table, b.table), cmp.Compare(a.id, b.id))
}

// The projector keeps the actors and the session table in sync with the state. It
// uses only the key of an event and reads the row from the latest state, so
// startup, changes and resyncs share one code path.
type projector struct {
	l      *Leader
	cursor *fsm.Cursor

	// changed queues the rows to process and may hold duplicates. It is bounded
	// because the cursor is read only when it is empty.
	changed []rowKey
	// owned queues the rows of one round of Leader.owners.
	owned []rowKey
	// initial queues the rows that existed at startup, in priority order.
	initial  []rowKey
	resuming bool // a resumeWork is pending
	waiting  bool // a stateChanged is pending

	// deferred holds the rows whose actor's mailbox was full.
	deferred map[rowKey]struct{}
	retrying bool // a retryHints is pending
}

// Start loads the state and starts watching it.
func (p *projector) Start(ctx *actor.Ctx[projectorMsg]) error {
	self := ctx.Self()
	p.l.projector.Store(&self)
	root := p.l.cfg.Replicator.Root()
	p.cursor = p.l.cfg.Replicator.Watch(root.Revision())
	p.deferred = make(map[rowKey]struct{})
	p.enqueueAll(root)
	p.processQueues(ctx)
	return nil
}

// enqueueAll queues every row, intercepts first and client sessions last.
func (p *projector) enqueueAll(root *fsm.Root) {
	var clients []rowKey
	for row := range root.Intercepts {
		p.initial = append(p.initial, rowKey{fsm.TableIntercepts, row.Id})
	}
	p.initial = append(p.initial, nodeKeys(root)...)
	for row := range root.Modules {
		p.initial = append(p.initial, rowKey{fsm.TableModules, row.GetName()})
	}
	for row := range root.Questions {
		p.initial = append(p.initial, rowKey{fsm.TableQuestions, row.GetId()})
	}
	for row := range root.Sessions {
		key := rowKey{fsm.TableSessions, row.Id}
		if isClient(row) {
			clients = append(clients, key)
		} else {
			p.initial = append(p.initial, key)
		}
	}
	p.initial = append(p.initial, clients...)
	p.enqueueDeleted(root)
}

func nodeKeys(root *fsm.Root) (keys []rowKey) {
	for row := range root.Nodes {
		keys = append(keys, rowKey{fsm.TableNodes, row.GetName()})
	}
	return keys
}

// enqueueDeleted queues the tracked rows that no longer exist.
func (p *projector) enqueueDeleted(root *fsm.Root) {
	for _, key := range slices.SortedFunc(maps.Keys(p.l.directory), compareKeys) {
		if _, ok := createRevision(root, key); !ok {
			p.changed = append(p.changed, key)
		}
	}
	for _, id := range p.l.sessions.missingIDs(root) {
		p.changed = append(p.changed, rowKey{fsm.TableSessions, id})
	}
}

// Handle processes one message.
func (p *projector) Handle(ctx *actor.Ctx[projectorMsg], m projectorMsg) error {
	switch m {
	case stateChanged:
		p.waiting = false
		p.enqueueEvents()
	case kicked: // processQueues collects the entries
	case resumeWork:
		p.resuming = false
	case retryHints:
		p.retrying = false
		p.changed = append(p.changed, slices.SortedFunc(maps.Keys(p.deferred), compareKeys)...)
		clear(p.deferred)
	}
	p.processQueues(ctx)
	return nil
}

// Stop does nothing: the groups stop the row actors.
func (*projector) Stop(*actor.Ctx[projectorMsg], actor.Reason) {}

// watchState arranges for a stateChanged message when the cursor has events.
func (p *projector) watchState(ctx *actor.Ctx[projectorMsg]) {
	p.waiting = true
	moved := p.cursor.Wait()
	ctx.GoUntilStopped("watch", func(ctx context.Context) projectorMsg {
		_ = actor.Await(ctx, moved, nil) // fails only if the projector is stopping
		return stateChanged
	})
}

// enqueueEvents queues the rows affected by the cursor's next batch.
func (p *projector) enqueueEvents() {
	batch := p.cursor.Next()
	if batch.Resync {
		p.l.counters.resyncs.Add(1)
	}
	for _, e := range batch.Events {
		p.enqueueEvent(batch.Root, e)
	}
	// A full batch lists the existing rows, and so has no events for deleted rows.
	if batch.Full {
		p.enqueueDeleted(batch.Root)
	}
}

// enqueueEvent queues the rows that e affects. root is the state after its batch.
func (p *projector) enqueueEvent(root *fsm.Root, e fsm.Event) {
	switch e.Table {
	case fsm.TableSessions, fsm.TableIntercepts, fsm.TableModules, fsm.TableQuestions:
		p.changed = append(p.changed, rowKey{e.Table, e.Key})
	case fsm.TableInstances, fsm.TablePreflights:
		module, _, _ := strings.Cut(e.Key, "/")
		p.changed = append(p.changed, rowKey{fsm.TableModules, module})
	case fsm.TableRollouts:
		if row, ok := root.Rollout(e.Key); ok {
			p.changed = append(p.changed, rowKey{fsm.TableModules, row.GetModule()})
		}
	case fsm.TableConfig:
		if e.Key == settings.KeyNodeExpiry {
			p.changed = append(p.changed, nodeKeys(root)...)
		}
	case fsm.TableNodes:
		if e.Op == fsm.Delete {
			p.l.attachments.forget(ControlStreamID(e.Key))
			p.l.attachments.forget(ModuleStreamID(e.Key))
		}
		p.changed = append(p.changed, rowKey{fsm.TableNodes, e.Key})
		// A rollout's progress depends on the set of nodes.
		for row := range root.Modules {
			if _, ok := root.UnfinishedRollout(row.GetName()); ok {
				p.changed = append(p.changed, rowKey{fsm.TableModules, row.GetName()})
			}
		}
	}
}

// processQueues works until the budget is spent and schedules any remainder.
// Changes take priority over the initial load.
func (p *projector) processQueues(ctx *actor.Ctx[projectorMsg]) {
	root := p.l.cfg.Replicator.Root()
	// Sort to keep simulations deterministic.
	p.changed = append(p.changed, slices.SortedFunc(maps.Keys(p.l.dirty.drain()), compareKeys)...)
	budget := projectorBudget
	p.changed, budget = p.syncRows(root, p.changed, budget)
	p.owned, budget = p.syncRows(root, p.owned, budget)
	if len(p.owned) == 0 {
		p.enqueueOwned(root)
		p.owned, budget = p.syncRows(root, p.owned, budget)
	}
	p.initial, _ = p.syncRows(root, p.initial, budget)
	// A projector that has restarted loads the rows again, but the leader stays ready.
	if len(p.initial) == 0 && !isDone(p.l.ready) {
		p.l.log.Info("leader is ready", "took", time.Duration(p.l.clock.now()), "actors", len(p.l.directory))
		close(p.l.ready)
	}
	if len(p.deferred) > 0 && !p.retrying {
		p.retrying = true
		ctx.After(hintRetryDelay, retryHints)
	}
	// Leave further events with the cursor until the queue is empty, to bound it.
	if len(p.changed) == 0 && !p.waiting {
		p.watchState(ctx)
	}
	if len(p.changed)+len(p.owned)+len(p.initial) > 0 && !p.resuming {
		p.resuming = true
		// Go through the mailbox so that other messages are not starved.
		ctx.After(0, resumeWork)
	}
}

// syncRows processes keys within budget and returns the remainder of both.
func (p *projector) syncRows(root *fsm.Root, keys []rowKey, budget int) ([]rowKey, int) {
	for i, key := range keys {
		if budget <= 0 {
			return keys[i:], budget
		}
		if key.table == fsm.TableSessions {
			s, ok := p.l.sessions.load(key.id)
			if !ok {
				p.l.attachments.forget(key.id)
			}
			if isClient(s.row) {
				budget-- // clients have no actor
				continue
			}
		}
		p.syncActor(root, key)
		budget -= actorCost
	}
	return nil, budget
}

// enqueueOwned starts a round with the rows affected by Leader.owners.
func (p *projector) enqueueOwned(root *fsm.Root) {
	for _, session := range slices.Sorted(maps.Keys(p.l.owners.drain())) {
		if node, ok := parseNodeStream(session); ok {
			p.owned = append(p.owned, rowKey{fsm.TableNodes, node})
		}
		for row := range root.InterceptsOf(session) {
			p.owned = append(p.owned, rowKey{fsm.TableIntercepts, row.Id})
		}
	}
}

// createRevision returns the create revision of an actor's row, and whether there
// is a row that needs an actor.
func createRevision(root *fsm.Root, key rowKey) (uint64, bool) {
	switch key.table {
	case fsm.TableNodes:
		row, ok := root.Node(key.id)
		return row.GetCreateRevision(), ok
	case fsm.TableSessions:
		row, ok := root.Session(key.id)
		return row.GetCreateRevision(), ok && !isClient(row)
	case fsm.TableModules:
		row, ok := root.Module(key.id)
		return row.GetCreateRevision(), ok
	case fsm.TableQuestions:
		row, ok := root.Question(key.id)
		return row.GetCreateRevision(), ok
	}
	row, ok := root.Intercept(key.id)
	return row.GetCreateRevision(), ok
}

// syncActor starts, stops or hints a row's actor.
func (p *projector) syncActor(root *fsm.Root, key rowKey) {
	entry, known := p.l.directory[key]
	revision, ok := createRevision(root, key)
	if known && (!ok || revision != entry.created) {
		// The row was deleted, and perhaps created again.
		entry.ref.RequestStop()
		delete(p.l.directory, key)
		known = false
	}
	if !ok {
		delete(p.deferred, key)
		return
	}
	if known {
		switch err := entry.ref.Offer(rowHint{}); {
		case err == nil:
			return
		case errors.Is(err, actor.ErrQuarantined):
			return // it reads the row when it starts again
		case !errors.Is(err, actor.ErrStopped) || !isDone(entry.ref.Done()):
			// The mailbox is full, or the actor has yet to stop.
			p.deferred[key] = struct{}{}
			return
		}
		delete(p.l.directory, key) // the actor has stopped
	}
	p.spawn(root, key, revision)
}

// spawn starts a row's actor.
func (p *projector) spawn(root *fsm.Root, key rowKey, created uint64) {
	var ref actor.Ref[rowMsg]
	var err error
	switch key.table {
	case fsm.TableNodes:
		ref, err = p.l.spawnNode(key.id)
	case fsm.TableSessions:
		ref, err = p.l.spawnAgent(key.id)
	case fsm.TableModules:
		ref, err = p.l.spawnModule(key.id)
	case fsm.TableQuestions:
		ref, err = p.l.spawnQuestion(key.id)
	default:
		row, _ := root.Intercept(key.id)
		ref, err = p.l.spawnIntercept(row)
	}
	if err != nil {
		return // the tree is stopping
	}
	p.l.directory[key] = rowEntry{ref: ref, created: created}
}

// isDone reports whether c is closed.
func isDone(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
