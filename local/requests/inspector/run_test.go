package inspector

import (
	"context"
	"net"
	"net/http"
	"strings"
	"testing"

	"trivet/client/capture"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/errtest"
)

// catch saves a request that the application has dropped. Its body had extra more bytes.
func (f *fixture) catch(body string, extra int64, complete bool) Detail {
	const head = "POST /order HTTP/1.1\nHost: shop\nAuthorization: Bearer hunter2\n"
	header := &carrierv1.Caught{Ending: carrierv1.Caught_ENDING_DROPPED, RequestComplete: complete, Parts: []*carrierv1.CaughtPart{
		{Size: int64(len(head)), Kept: int64(len(head))}, {Size: int64(len(body)) + extra, Kept: int64(len(body))}, {}, {}, {}, {},
	}}
	store := new(capture.Store)
	number := store.Add(capture.Origin{Destination: f.origin.Destination, Pod: "web-1"}, must(capture.ReadCaught(header, strings.NewReader(head+body))))
	return must(must(NewRun(f.dir, store)).Save(number))
}

func TestReplayCaught(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	d := f.catch("item", 0, true)
	if notes := strings.Join(d.Response.Notes, " "); !d.Masked || !d.Failed() || !strings.Contains(notes, "application closed or reset") {
		t.Errorf("caught request = %+v, want it masked and described as dropped", d)
	}
	if got, _ := f.replay(d.ID); got.body != "item" || got.Header.Get("Authorization") != "Bearer hunter2" {
		t.Errorf("the intercept's process got %+v", got)
	}

	f.stop()
	if _, err := f.open().Replay(t.Context(), d.ID); !errtest.Is(err, "FAILED_PRECONDITION: no session or intercept says where your build of web runs") {
		t.Errorf("Replay() without an intercept = %v", err)
	}
	if curl := must(f.open().Curl(d.ID, false, "")); !strings.Contains(curl, "http://localhost:PORT/order") {
		t.Errorf("Curl() = %s, want no port to be guessed", curl)
	}
	if curl := must(f.open().Curl(d.ID, false, "3000")); !strings.Contains(curl, "http://localhost:3000/order") {
		t.Errorf("Curl() = %s, want the given port", curl)
	}
	replay := must(f.open().ReplayTo(t.Context(), d.ID, "unix:"+f.origin.Address))
	if saved := f.get(replay.ID); saved.Status != http.StatusFound || saved.ReplayOf != d.ID || (<-f.received).body != "item" {
		t.Errorf("replay to an address = %+v", saved)
	}
	if caught := f.list("is:caught"); len(caught) != 1 || caught[0].ID != d.ID {
		t.Errorf("is:caught lists %+v, want only %s", caught, d.ID)
	}
	for address, want := range map[string]string{
		"https://a:1":             "INVALID_ARGUMENT: invalid address",
		"unix:" + f.dir + "/none": "FAILED_PRECONDITION: no such file",
	} {
		if _, err := f.open().ReplayTo(t.Context(), d.ID, address); !errtest.Is(err, want) {
			t.Errorf("ReplayTo(%s) = %v, want %s", address, err, want)
		}
	}
}

func TestReplayPrefersInterceptToSession(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	id := f.catch("item", 0, true).ID
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return f.origin.Dial(ctx) }
	stop := must(ServeSession(f.dir, []capture.Destination{{Workload: "db"}, {Workload: "web"}}, dial, nil, func(err error) { t.Error(err) }))
	defer stop()
	if _, d := f.replay(id); d.Intercept != "api" {
		t.Errorf("replay = %+v, want it to go to the intercept", d)
	}
	f.stop()
	if got, d := f.replay(id); d.To != "localhost:1" || d.Port != 1 || got.body != "item" {
		t.Errorf("replay = %+v, want it to go to the pod's port in the session", d)
	}
}

func TestCutCopyIsNotReplayed(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for want, d := range map[string]Detail{
		"truncated at 1 MiB": f.catch(strings.Repeat("x", capture.MaxBody), 1, true), "had not sent all": f.catch("it", 0, false),
	} {
		_, err := f.open().Replay(t.Context(), d.ID)
		_, errTo := f.open().ReplayTo(t.Context(), d.ID, "unix:"+f.origin.Address)
		if reason := "FAILED_PRECONDITION: " + want; !errtest.Is(err, reason) || !errtest.Is(errTo, reason) || !strings.Contains(d.Unreplayable, want) {
			t.Errorf("replays = %v and %v, description = %q; want %q", err, errTo, d.Unreplayable, want)
		}
	}
}

func TestReplaySetsHeaders(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	id := f.catch("item", 0, true).ID
	header := capture.Fields{{Name: "authorization", Value: "new"}, {Name: "x-debug", Value: "1"}}
	must(f.open().Replay(t.Context(), id, header...))
	must(f.open().ReplayTo(t.Context(), id, "unix:"+f.origin.Address, header...))
	for range 2 {
		if got := (<-f.received).Header; strings.Join(got["Authorization"], ",") != "new" || got.Get("X-Debug") != "1" {
			t.Errorf("received %v", got)
		}
	}
	if curl := must(f.open().Curl(id, false, "", header...)); !strings.Contains(curl, "x-debug: 1") {
		t.Errorf("Curl() = %s", curl)
	}
}
