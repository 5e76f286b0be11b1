package panics

import (
	"context"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"trivet/test/kit/strict"
)

func explode() { panic(strict.Planted) }

func TestPanicIsReportedOnce(t *testing.T) {
	serve := func(f func()) {
		defer func() { _ = recover() }() // as net/http does
		Handler(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { f() })).ServeHTTP(nil, nil)
	}
	for name, contain := range map[string]func(*testing.T){
		"Group": func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			g := Group{Cancel: cancel}
			g.Go(explode)
			g.Go(func() { <-ctx.Done() })
			if err := Try(func() error { g.Wait(); return nil }); !Is(err) {
				t.Errorf("the owner got %v, want the panic", err)
			}
		},
		"Rerun": func(t *testing.T) {
			runs := 0
			Rerun(t.Context(), func(context.Context) {
				runs++
				if runs == 1 {
					explode()
				}
			})
			if runs != 2 {
				t.Errorf("the loop ran %d times, want 2", runs)
			}
		},
		"Handler": func(*testing.T) {
			serve(func() { panic(http.ErrAbortHandler) }) // not a bug
			serve(explode)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var log strings.Builder
			SetLogger(slog.New(slog.NewTextHandler(&log, nil)))
			defer SetLogger(nil)
			before := Count()
			synctest.Test(t, contain)
			if n := Count() - before; n != 1 || strings.Count(log.String(), "panics.explode") != 1 {
				t.Errorf("counted %d panics, want one with its stack in the log:\n%s", n, &log)
			}
		})
	}
}
