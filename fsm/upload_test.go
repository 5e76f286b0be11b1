package fsm

import (
	"crypto/rand"
	"fmt"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func (l *timeline) set(key string, value []byte) {
	l.t.Helper()
	l.run(&commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key, Value: value}}})
}

func (l *timeline) has(key string) bool {
	_, ok := l.Root().Config(key)
	return ok
}

// newBackedUp returns a cluster, and a backup of several parts that lacks its key "later".
func newBackedUp(t *testing.T) (*timeline, *Snapshot) {
	l := newTimeline(t, 9, 1000)
	for i := range 20 {
		value := make([]byte, 32<<10)
		rand.Read(value)
		l.set(fmt.Sprint("key-", i), value)
	}
	saved := l.Snapshot()
	l.set("later", nil)
	return l, saved
}

// A server may stop, or catch up from a snapshot, after any entry of a restore.
func TestRestoreTakesEffectInOneEntry(t *testing.T) {
	t.Parallel()
	l, saved := newBackedUp(t)
	commands := listRestore(t, "upload", saved, l.Root())
	if len(commands) < 4 {
		t.Fatalf("the restore has only %d commands", len(commands))
	}
	const eve = "spiffe://c/client/eve"
	for i, c := range commands {
		if !l.has("later") || l.Root().Meta().GetRestoreEpoch() != 0 {
			t.Fatalf("the restore shows after %d of %d commands", i, len(commands))
		}
		l = reload(t, l.Root())
		l.putIdentity(&commandv1.PutIdentity{Uri: fmt.Sprint(eve, i), Denied: true})
		l.run(c)
	}
	root := l.Root()
	if l.has("later") || !l.has("key-0") || root.Meta().GetRestoreEpoch() != 1 || root.Len(TableParts) != 0 {
		t.Errorf("the state is not that of the backup: %v", root.Meta())
	}
	if n := root.Len(TableIdentities); n != len(commands) {
		t.Errorf("%d denials are left of the %d during the restore", n, len(commands))
	}
	if err := root.Verify(); err != nil {
		t.Error(err)
	}
}

func TestRestoreWakesWatchers(t *testing.T) {
	t.Parallel()
	l, saved := newBackedUp(t)
	cursor := l.WatchFrom(l.Root())
	for _, c := range listRestore(t, "upload", saved, l.Root()) {
		l.run(c)
	}
	<-cursor.Wait()
	if b := cursor.Next(); !b.Resync || len(b.Events) == 0 || b.Events[0].Key != "later" || b.Events[0].Op != Delete {
		t.Errorf("Next() = %+v, want the deletion of the later key", b)
	}
}

func TestRestoreRunsOnce(t *testing.T) {
	t.Parallel()
	l, saved := newBackedUp(t)
	first, delayed := listRestore(t, "first", saved, l.Root()), listRestore(t, "delayed", saved, l.Root())
	last := first[len(first)-1]
	last.RequestId = &commandv1.RequestId{Writer: "w", Number: 1, Lowest: 1}
	for _, c := range first {
		l.run(c)
	}
	l.set("afterward", nil)
	l.run(last) // a retry
	var res *commandv1.Result
	for _, c := range delayed {
		res = l.try(c)
	}
	if res.GetCode() != commandv1.Code_CODE_ABORTED || !l.has("afterward") {
		t.Errorf("a restore from before the last one gave %v; the later write is there: %t", res, l.has("afterward"))
	}
}

func TestIncompleteUploadChangesNothing(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(l *timeline, commands []*commandv1.Command){
		"a part is missing": func(l *timeline, commands []*commandv1.Command) { l.run(commands[0]) },
		"another has begun": func(l *timeline, commands []*commandv1.Command) {
			l.run(commands[0])
			l.run(listRestore(t, "other", l.Snapshot(), l.Root())[0])
			for _, c := range commands[1 : len(commands)-1] {
				l.try(c)
			}
		},
		"it has expired": func(l *timeline, commands []*commandv1.Command) {
			for _, c := range commands[:len(commands)-1] {
				l.run(c)
			}
			l.seconds += uploadTTL / 1e9
			l.run(&commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}})
			if n := l.Root().Len(TableParts); n != 0 {
				t.Errorf("%d parts outlast their time", n)
			}
		},
	} {
		l, saved := newBackedUp(t)
		commands := listRestore(t, "upload", saved, l.Root())
		damage(l, commands)
		if res := l.try(commands[len(commands)-1]); res.GetCode() == commandv1.Code_CODE_OK || !l.has("later") {
			t.Errorf("%s: the restore gave %v", name, res)
		}
	}
}

func TestRestoreKeepsOrigin(t *testing.T) {
	t.Parallel()
	old, fresh := newTimeline(t, 9, 1000), newTimeline(t, 2, 2000)
	once := mustRestore(t, old.Snapshot(), fresh.Root()).Root()
	twice := mustRestore(t, old.Snapshot(), once).Root()
	for _, root := range []*Root{once, twice} {
		if root.Lineage() != old.Root().Lineage() || root.Origin() != fresh.Root().Origin() || root.Origin() == old.Root().Origin() {
			t.Errorf("lineage %s and origin %s, want those of the backup and of the servers", root.Lineage(), root.Origin())
		}
	}
}
