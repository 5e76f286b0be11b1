package localapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// ReasonGone is the error reason for a process that has exited.
const ReasonGone = "PROCESS_GONE"

// A Method is the URL path of a call. Its input and output are encoded as JSON.
type Method[In, Out any] string

type envelope[Out any] struct {
	Value Out
	Error *errs.Error
}

// Handle registers f as the implementation of m.
func (m Method[In, Out]) Handle(mux *http.ServeMux, f func(context.Context, In) (Out, error)) {
	mux.HandleFunc("POST "+string(m), func(w http.ResponseWriter, r *http.Request) {
		var in In
		var out Out
		err := json.NewDecoder(r.Body).Decode(&in)
		if err == nil {
			out, err = f(r.Context(), in)
		}
		_ = json.NewEncoder(w).Encode(envelope[Out]{out, errs.From(err)}) // the caller detects truncation
	})
}

// Call calls m in one process, whose name may be untrusted. Errors keep their reason and hint.
func (m Method[In, Out]) Call(ctx context.Context, stateDir, process string, in In) (Out, error) {
	var out envelope[Out]
	gone := errs.New(codes.NotFound, ReasonGone, "the intercept process has exited").WithHint("start it again")
	if !namePattern.MatchString(process) {
		return out.Value, gone
	}
	base := filepath.Join(socketDir(stateDir), process)
	if err := post(ctx, base+socketSuffix, string(m), in, &out); err != nil {
		if _, err := os.Lstat(base + socketSuffix); errors.Is(err, fs.ErrNotExist) {
			return out.Value, gone
		}
		// A process that was killed leaves its socket behind.
		if removeIfStale(base) {
			return out.Value, gone
		}
		pid, _, _ := strings.Cut(process, "-")
		return out.Value, errs.Errorf(codes.Unavailable, "query intercept process %s: %w", pid, err).
			WithHint("resume the process if it is suspended")
	}
	if out.Error != nil {
		return out.Value, out.Error
	}
	return out.Value, nil
}

// A Reply is the result of a call in one process.
type Reply[Out any] struct {
	// Process is a name for [Method.Call]. It is safe in URLs.
	Process string
	Value   Out
	Err     error
}

// CallAll calls m in all running processes concurrently. The replies are sorted by process.
func (m Method[In, Out]) CallAll(ctx context.Context, stateDir string, in In) ([]Reply[Out], error) {
	names, err := listProcesses(socketDir(stateDir))
	replies := make([]Reply[Out], len(names))
	var wg sync.WaitGroup
	for i, name := range names {
		wg.Go(func() {
			value, err := m.Call(ctx, stateDir, name, in)
			replies[i] = Reply[Out]{name, value, err}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(replies, func(r Reply[Out]) bool { return errs.Reason(r.Err) == ReasonGone }), err
}

func post(ctx context.Context, socket, path string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://localhost"+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	transport := http.Transport{DisableKeepAlives: true, DialContext: func(context.Context, string, string) (net.Conn, error) {
		return dial(ctx, socket)
	}}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return json.NewDecoder(resp.Body).Decode(out)
}
