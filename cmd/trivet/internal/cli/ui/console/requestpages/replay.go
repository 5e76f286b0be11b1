package requestpages

import (
	"context"
	"net/url"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/requests/catch"
	"trivet/local/requests/inspector"
)

const (
	// replayTimeout bounds the start of a replay, and allows for a program that is reloading.
	replayTimeout = time.Minute
	// maxReplays limits the replays that wait for their responses in this process.
	maxReplays = 16
)

// connectOwn lets h reach the workloads that are the user's own programs.
func (s *section) connectOwn(r *console.Request, h *inspector.History) (disconnect func()) {
	dialer := &catch.Dialer{Pool: r.Pool}
	if cfg, err := s.catcher.configure(); err == nil && cfg.Context.OwnPrograms {
		h.OwnCluster, h.DialOwn = cfg.Context.DescribeCluster(), dialer.Dial
	}
	return dialer.Close
}

// nameReceiver says where a replay of d goes. One that the user has sent to an address goes there again.
func nameReceiver(h *inspector.History, d inspector.Detail) (string, error) {
	if address := d.SentTo(); address != "" {
		return address, nil
	}
	return h.NameReceiver(d)
}

// replay shows the new request as soon as it is sent, because the program may stop at a breakpoint.
func (s *section) replay(r *console.Request, h *inspector.History) (console.Result, error) {
	disconnect := s.connectOwn(r, h)
	var run func(context.Context)
	h.Detach = func(f func(context.Context)) { run = f }
	var id string
	sent := make(chan error, 1)
	admitted := s.replays.TryGo(func() error {
		defer disconnect()
		var err error
		id, err = sendReplay(r, h)
		sent <- err
		if run != nil {
			run(s.ctx)
		}
		return nil
	})
	if !admitted {
		return console.Result{}, errs.Errorf(codes.ResourceExhausted, "%d replays are in progress", maxReplays).
			WithHint("let your program answer them, or clear the requests")
	}
	if err := <-sent; err != nil {
		return console.Result{}, err
	}
	query := url.Values{"id": {id}}
	if q := r.PostForm.Get("q"); q != "" {
		query.Set("q", q)
	}
	return console.Result{Location: r.Link("requests") + "?" + query.Encode()}, nil
}

// sendReplay sends a request to the port in the form, or else to the receiver that the page has named.
// Unlike the CLI, the browser cannot choose another host for the request's credentials.
func sendReplay(r *console.Request, h *inspector.History) (id string, _ error) {
	form := r.PostForm
	address := form.Get("port")
	if _, err := strconv.ParseUint(address, 10, 16); err != nil && form.Has("port") {
		return "", render.Usagef("invalid port %q", address).WithHint("give the number of a port on this machine")
	}
	d, err := h.Get(form.Get("ref"), false)
	if err != nil {
		return "", err
	}
	if address == "" {
		switch receiver, err := nameReceiver(h, d); {
		case err != nil:
			return "", err
		case receiver != form.Get("to"):
			return "", errs.Errorf(codes.FailedPrecondition, "the replay would now go to %s, so it was not sent", receiver).
				WithHint("check the button, and press it again")
		case d.SentTo() == "":
			return h.Replay(r.Context(), d.ID)
		}
		address = d.SentTo()
	}
	replay, err := h.ReplayTo(r.Context(), d.ID, address)
	return replay.ID, err
}
