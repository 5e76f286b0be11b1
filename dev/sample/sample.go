// Package sample is the tea shop that "trivet dev", "trivet demo" and Docker Compose run:
//
//	load -> frontend      -> checkout       -> inventory
//	        GET /products    GET /prices       GET /stock
//	        POST /order      POST /checkout    POST /reserve
//
// It has two faults on purpose, for users to find with trivet: some orders fail, and one
// function takes most of the CPU time. The services keep no state.
package sample

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"net/url"
	"path"
	"runtime"
	"strings"
	"time"
)

// The programs of the shop.
const (
	Load      = "load"
	Frontend  = "frontend"
	Checkout  = "checkout"
	Inventory = "inventory"
	// FixedInventory stands for the user's build after the fix.
	FixedInventory = "inventory-fixed"
)

// timeout leaves time to look around at a breakpoint.
const timeout = 5 * time.Minute

// client opens a connection for each request, so that a new intercept applies at once
// even on a node that cannot take over connections.
var client = &http.Client{Timeout: timeout, Transport: &http.Transport{Proxy: findProxy, DisableKeepAlives: true}}

// findProxy lets "trivet run --network proxy" resolve the names of services. Addresses are
// inside a local cluster, which the user's own proxy could not reach.
func findProxy(r *http.Request) (*url.URL, error) {
	if net.ParseIP(r.URL.Hostname()) != nil {
		return nil, nil
	}
	return http.ProxyFromEnvironment(r)
}

// Run runs the named program until ctx is done. upstream is the URL of the service that
// it calls; the default is port 8080 of that service's name.
func Run(ctx context.Context, name, listen, upstream string) error {
	upstream = strings.TrimSuffix(upstream, "/")
	switch name {
	case Load:
		sendLoad(ctx, cmp.Or(upstream, "http://frontend:8080"))
		return nil
	case Frontend:
		return serve(ctx, name, listen, newFrontend(cmp.Or(upstream, "http://checkout:8080")))
	case Checkout:
		return serve(ctx, name, listen, newCheckout(cmp.Or(upstream, "http://inventory:8080")))
	case Inventory:
		return serve(ctx, name, listen, newInventory(chooseBox))
	case FixedInventory:
		return serve(ctx, Inventory, listen, newInventory(chooseBoxFixed))
	}
	return fmt.Errorf("the sample has no program %q, only %s, %s, %s and %s", name, Frontend, Checkout, Inventory, Load)
}

func serve(ctx context.Context, name, address string, mux *http.ServeMux) error {
	ln, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Printf("%s is listening on %s\n", name, ln.Addr())
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s at %s\n", name, localAddr(r))
	})
	server := &http.Server{Handler: recoverPanics(mux), ReadHeaderTimeout: timeout}
	stop := context.AfterFunc(ctx, func() { server.Close() })
	defer stop()
	if err := server.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// localAddr tells a service in the cluster from a copy on a laptop.
func localAddr(r *http.Request) any { return r.Context().Value(http.LocalAddrContextKey) }

// recoverPanics turns a panic into status 500, and logs it with its source line.
func recoverPanics(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if v := recover(); v != nil {
				log.Printf("panic at %s: %v", panicSite(), v)
				http.Error(w, "internal error", http.StatusInternalServerError)
			}
		}()
		next.ServeHTTP(w, r)
	})
}

// panicSite returns the file and line that panicked. Only a deferred function may call it.
func panicSite() string {
	for skip := 2; ; skip++ {
		pc, file, line, ok := runtime.Caller(skip)
		if !ok || !strings.HasPrefix(runtime.FuncForPC(pc).Name(), "runtime.") {
			return fmt.Sprintf("%s:%d", path.Base(file), line)
		}
	}
}

// call sends the method and form of r to another service, and returns the response body.
// If that fails, call responds to r and returns false.
func call(w http.ResponseWriter, r *http.Request, target string) (body string, ok bool) {
	if err := r.ParseForm(); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return "", false
	}
	// Passing these on lets a developer intercept their own requests at any depth.
	header := http.Header{"Baggage": r.Header["Baggage"], "X-Dev": r.Header["X-Dev"]}
	status, body, err := Send(r.Context(), r.Method, target, header, r.Form.Encode())
	if err != nil {
		status, body = http.StatusBadGateway, err.Error()
	}
	if status != http.StatusOK {
		log.Printf("warning: %s %s failed with status %d", r.Method, target, status)
		http.Error(w, strings.TrimSpace(body), status)
		return "", false
	}
	return body, true
}

// Send sends a request to a service. header and the URL-encoded form may be empty.
func Send(ctx context.Context, method, target string, header http.Header, form string) (status int, body string, err error) {
	req, err := http.NewRequestWithContext(ctx, method, target, strings.NewReader(form))
	if err != nil {
		return 0, "", err
	}
	maps.Copy(req.Header, header)
	if form != "" {
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	resp, err := client.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(data), err
}
