package inspector

import (
	"errors"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/client/capture"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

func TestRequestsOutliveTheirProcess(t *testing.T) {
	f := newFixture(t)
	recorder := f.store.NewRecorder(f.origin)
	number := recorder.BeginRequest(time.Now(), []byte("GET /crash HTTP/1.1"))
	recorder.WriteHeader(number, false, []byte("Host: a\r\nAuthorization: Bearer hunter2\r\n"))
	recorder.EndRequest(number)
	id := formatID(f.run, number)
	f.stop()
	if got := f.list(""); len(got) != 1 || got[0].ID != id || !got[0].Aborted {
		t.Fatalf("history = %+v, want %s as aborted", got, id)
	}

	// Each of these processes differs in one respect from the one that may get the request.
	right := f.origin
	for _, start := range []func(){
		func() {},
		func() { f.start(&capture.Store{Cluster: "prod"}) },
		func() { f.origin.Port++; f.start(new(capture.Store)) },
		func() { f.origin.Workload = "db"; f.start(new(capture.Store)) },
	} {
		start()
		if _, err := f.open().Replay(t.Context(), id); !errtest.Is(err, "FAILED_PRECONDITION: no session or intercept says where your build of web runs") {
			t.Errorf("replay to %+v: %v", f.origin, err)
		}
		f.stop()
		f.origin = right
	}
	f.start(nil)
	if _, err := f.open().Replay(t.Context(), id); !errtest.Is(err, "FAILED_PRECONDITION: keeps no requests") {
		t.Errorf("replay without capture: %v", err)
	}
	f.stop()
	f.origin.Intercept = "renamed"
	f.start(new(capture.Store))
	if r, d := f.replay(id); r.URL.Path != "/crash" || r.Header.Get("Authorization") != "Bearer hunter2" || d.Intercept != "renamed" {
		t.Errorf("received %v as %+v", r.Request, d)
	}
}

func TestRequestsAreSavedUnaskedAndPrivately(t *testing.T) {
	f := newFixture(t)
	a, id := archiveIn(f.dir), f.add(post("/", "", "a"), "")
	wait.Until(t, "the request is saved", func() bool { _, err := a.read(id, true); return err == nil })
	for path, want := range map[string]os.FileMode{string(a): 0o700, a.path(id): 0o600} {
		if got := must(os.Stat(path)).Mode().Perm(); got != want && runtime.GOOS != "windows" {
			t.Errorf("%s has mode %v, want %v", path, got, want)
		}
	}
	if _, err := f.open().Get("../requests/"+id, false); !errtest.Is(err, "NOT_FOUND: not the ID") {
		t.Errorf("Get of a path: %v", err)
	}
}

func TestEvictedRequestsLeaveTheDisk(t *testing.T) {
	f := newFixture(t)
	first := f.add(post("/", "", ""), "")
	f.get(first)
	recorder := f.store.NewRecorder(f.origin)
	for range capture.MaxExchanges {
		recorder.BeginRequest(time.Now(), nil)
	}
	if got := f.list(""); len(got) != capture.MaxExchanges || got[0].ID != formatID(f.run, 2) {
		t.Errorf("%d requests are left, from %s", len(got), got[0].ID)
	}
}

func TestArchiveLimits(t *testing.T) {
	a := archiveIn(t.TempDir())
	create := func(name string, size int64, age time.Duration) {
		if err := errors.Join(a.create(), os.WriteFile(a.path(name), nil, 0o600), os.Truncate(a.path(name), size),
			os.Chtimes(a.path(name), time.Time{}, time.Now().Add(-age))); err != nil {
			t.Fatal(err)
		}
	}
	want := func(names string) {
		t.Helper()
		must(a.prune())
		var got []string
		for _, entry := range must(os.ReadDir(string(a))) {
			got = append(got, entry.Name())
		}
		if !slices.Equal(got, strings.Fields(names)) {
			t.Errorf("files = %q, want %s", got, names)
		}
	}
	create("aaaa-1", 1, maxAge+time.Minute)
	create("aaaa-2.tmp", 1, maxAge+time.Minute)
	create("aaaa-3", 1, -2*maxAge)
	create("aaaa-4", 1, time.Hour)
	want("aaaa-4")
	create("bbbb-1", maxArchiveBytes, time.Minute)
	want("bbbb-1")
}

func TestDamagedFileHidesNoOther(t *testing.T) {
	f := newFixture(t)
	a, ids := archiveIn(f.dir), []string{f.add(post("/", "", "a"), ""), f.add(post("/", "", "body"), "")}
	f.stop()
	if err := errors.Join(os.Truncate(a.path(ids[0]), 10), os.Truncate(a.path(ids[1]), must(os.Stat(a.path(ids[1]))).Size()-1)); err != nil {
		t.Fatal(err)
	}
	if got := f.list(""); len(got) != 1 {
		t.Errorf("history = %+v, want the request whose head is intact", got)
	}
	if _, err := f.open().Curl(ids[1], false, ""); !errtest.Is(err, "NOT_FOUND: is damaged") {
		t.Errorf("export of an incomplete body: %v", err)
	}
}

func TestSavingResumesAfterAFailure(t *testing.T) {
	s := &saver{store: new(capture.Store), archive: archiveIn(t.TempDir()), run: "aaaa", files: map[uint64]bool{}}
	s.store.NewRecorder(capture.Origin{}).BeginRequest(time.Now(), nil)
	if err := os.MkdirAll(s.archive.path("aaaa-1/obstacle"), 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := s.save(); err == nil {
		t.Fatal("save replaced a directory")
	}
	if err := os.RemoveAll(string(s.archive)); err != nil {
		t.Fatal(err)
	}
	must(s.save())
	must(s.archive.read("aaaa-1", true))
}
