package progress

import "testing"

func TestOnlyAnActiveTaskHoldsUpTheTracker(t *testing.T) {
	var tracker Tracker
	// Some other task is active at every check, as in a busy process.
	other := tracker.Start()
	want := func(state string, advances bool) {
		t.Helper()
		var got bool
		for range 3 {
			other.Pause()
			other.Resume()
			got = tracker.Advance()
		}
		if got != advances {
			t.Errorf("Advance() with a task that is %s = %v, want %v", state, got, advances)
		}
	}
	task := tracker.Start()
	want("new", false)
	task.Pause()
	task.Pause()
	want("paused", true)
	task.Resume()
	task.Resume()
	want("resumed", false)
	task.Stop()
	task.Resume()
	want("stopped", true)
}
