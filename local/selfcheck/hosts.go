package selfcheck

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/local/network/hosts"
	"trivet/local/network/hostsfile"
	"trivet/local/session/proctree"
)

// hostsCheck is the only check that needs the user's permission.
const hostsCheck = "hosts"

// The Service's name in the hosts file hides nothing that a user may want.
var hostsPolicy = hostsfile.Policy{Namespace: serviceName}

// startHelper asks for permission. It comes before the checks, whose time is limited.
func (cfg *Config) startHelper(ctx context.Context) {
	cfg.helperErr = absentError{errs.Errorf(codes.FailedPrecondition, "it was not tried, because that needs an administrator").WithHint("run trivet doctor --hosts")}
	if cfg.EditHosts {
		cfg.helper, cfg.helperErr = hostsfile.StartHelper(ctx, hostsPolicy, cfg.Stderr)
	}
}

func checkHosts(ctx context.Context, cfg Config) error {
	if cfg.helperErr != nil {
		return cfg.helperErr
	}
	if err := cmp.Or(withStandIn(tryHosts)(ctx, cfg), cfg.helper.Close()); err != nil {
		return err
	}
	if err := cfg.helper.CheckSharing(); err != nil {
		return errs.Errorf(codes.FailedPrecondition, "names work, but a local server cannot have the port of a Service, because %w", err).
			WithHint("give this container --cap-add NET_ADMIN")
	}
	return nil
}

// tryHosts gives the Service port 80, the port of a local server, and that of one that starts later.
func tryHosts(ctx context.Context, cfg Config, pod *standIn) error {
	service := client.Host{Namespace: hostsPolicy.Namespace, Service: serviceName, TCP: []uint16{serviceAddress.Port()}}
	shares := cfg.helper.CheckSharing() == nil
	if shares {
		earlier, stopEarlier, err := serveLocally(0)
		if err != nil {
			return err
		}
		defer stopEarlier()
		later, stopLater, err := serveLocally(0)
		if err != nil {
			return err
		}
		stopLater()
		service.TCP = append(service.TCP, earlier, later)
	}
	names, err := hosts.Start(ctx, hosts.Config{
		Helper: cfg.helper, Policy: hostsPolicy, Cluster: rand.Text(), Router: pod.router, Conns: pod.conns, Warn: pod.warn,
		Watch: func(ctx context.Context, update func(client.Hosts)) error {
			update(client.Hosts{Domain: "cluster.local", List: []client.Host{service}})
			<-ctx.Done()
			return nil
		},
	})
	if err != nil {
		return err
	}
	defer names.Close()
	if shares {
		_, stop, err := serveLocally(service.TCP[2])
		if err != nil {
			return fmt.Errorf("start a local server on the port of a Service: %w", err)
		}
		defer stop()
	}
	// Resolvers treat both a single label and the domain "local" specially.
	for _, name := range []string{serviceName, serviceName + "." + service.Namespace + ".svc.cluster.local"} {
		for _, port := range service.TCP {
			if err := pod.fetch(ctx, proctree.Options{}, probeFetch, fmt.Sprintf("http://%s:%d/", name, port)); err != nil {
				return err
			}
		}
	}
	return nil
}

// serveLocally starts an HTTP server on all addresses, as a developer would.
func serveLocally(port uint16) (_ uint16, stop func(), err error) {
	ln, err := net.Listen("tcp", fmt.Sprint(":", port))
	if err != nil {
		return 0, nil, err
	}
	server := &http.Server{ReadHeaderTimeout: timeout, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "a local server on the same port")
	})}
	var wg sync.WaitGroup
	wg.Go(func() { _ = server.Serve(ln) })
	return uint16(ln.Addr().(*net.TCPAddr).Port), func() { _ = server.Close(); wg.Wait() }, nil
}
