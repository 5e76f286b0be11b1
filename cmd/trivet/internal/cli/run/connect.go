package run

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/internal/shell"
	"trivet/local/network"
	"trivet/local/network/hosts"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// defaultPort is the registered port of SOCKS.
	defaultPort = 1080
	// reselectInterval is the delay before a chosen workload without a pod is replaced.
	reselectInterval = 2 * time.Second
)

// A connector holds the state of one "trivet connect".
type connector struct {
	app                 *cli.App
	proxied             proxyOptions
	namespace, workload string
	route               client.Route
	port                uint16
	hosts               bool

	pool *client.Pool
	pod  atomic.Pointer[client.Pod]
	warn func(error)
	mu   sync.Mutex // serializes print
}

// NewConnectCommand returns the "trivet connect" command.
func NewConnectCommand(a *cli.App) *cobra.Command {
	c := &connector{app: a}
	cmd := &cobra.Command{
		Use:   "connect",
		Short: "Reach the cluster's Services by name, or through a proxy",
		Long: `Serve SOCKS5, HTTP CONNECT and plain HTTP proxy requests on one port of 127.0.0.1
until interrupted. Cluster names and addresses are resolved and dialed from a pod,
and all others from this machine. Open connections survive the loss of a server.

With --hosts, any program reaches Services and the pods of StatefulSets by their
usual names instead, and there is a proxy only with --port. The names are kept in
the hosts file, for which trivet asks once for an administrator's permission.

Every user of this machine can use the proxy or the names with your permissions.`,
		Example: `  trivet connect -n shop --hosts
  psql -h postgres

  trivet connect -n shop
  curl --proxy socks5h://127.0.0.1:1080 http://checkout`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := c.validate(); err != nil {
				return err
			}
			if c.hosts && !cmd.Flags().Changed("port") {
				return c.run(cmd.Context(), nil)
			}
			ln, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", c.port))
			if err != nil {
				return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("choose another with --port; 0 picks a free one")
			}
			defer ln.Close()
			return c.run(cmd.Context(), ln)
		},
	}
	f := cmd.Flags()
	f.StringVarP(&c.workload, "workload", "w", "", "Connect from a pod of the workload with this `name` (default: any in the namespace)")
	f.Uint16VarP(&c.port, "port", "p", defaultPort, "Listen on port `LOCAL`; 0 picks a free one")
	f.BoolVar(&c.hosts, "hosts", false, "Add the names of Services to the hosts file, for every program")
	cli.AddRouteFlag(cmd, &c.route)
	c.proxied.addFlags(f)
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
	return cmd
}

func (c *connector) validate() error {
	if format := c.app.Printer().Format; format.Structured() && format != render.JSONL {
		return render.Usagef("connect does not support -o %s", format).WithHint("use -o jsonl")
	}
	return c.proxied.validate()
}

// run serves until ctx is done. ln is nil if there is no proxy.
func (c *connector) run(ctx context.Context, ln net.Listener) error {
	current, err := c.app.Context()
	if err != nil {
		return err
	}
	c.namespace, c.warn = current.Namespace, network.Throttle(c.printWarning)
	dialCtx, cancel := c.app.Timeout(ctx)
	defer cancel()
	c.pool, err = c.app.Dial(dialCtx)
	if err != nil {
		return err
	}
	defer c.pool.Close()
	pod, err := c.choosePod(ctx)
	if err != nil {
		return err
	}
	c.pod.Store(pod)
	defer func() { c.pod.Load().Close() }()
	conns := network.NewGroup(c.warn)
	defer conns.Close()
	router := network.NewRouter(func() network.Pod { return c.pod.Load() }, c.proxied.rules, c.warn)
	if ln != nil {
		defer network.StartProxy(ln, conns, router.DialName)()
		c.printProxy(ln, pod)
	}
	if !c.hosts {
		return c.followPods(ctx, nil)
	}
	release, err := c.proxied.hosts.elevate(ctx, c.app, c.namespace, nil)
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).
			WithHint("without an administrator, omit --hosts for a proxy, or use trivet run --docker or trivet port-forward")
	}
	defer release()
	names, err := c.serveHosts(ctx, hosts.Config{Router: router, Conns: conns, Warn: c.warn})
	if err != nil {
		return err
	}
	defer names.Close()
	return cmp.Or(c.followPods(ctx, names.Done()), names.Err())
}

func (c *connector) printProxy(ln net.Listener, pod *client.Pod) {
	c.print(event{
		Event: "listening", Address: ln.Addr().String(), Pod: pod.Name(),
		Message: fmt.Sprintf("SOCKS5 and HTTP proxy listening on %s (from pod %s/%s)", ln.Addr(), c.namespace, pod.Name()),
		Hint:    shell.Current().Export(network.ProxyVariables(ln.Addr())...),
	})
}

// followPods returns an error when ctx is done or access is revoked, and nil when stop is closed.
// Unless the user has named the workload, it replaces one that has no reachable pod.
func (c *connector) followPods(ctx context.Context, stop <-chan struct{}) error {
	for last := ""; ; {
		old := c.pod.Load()
		last = cmp.Or(old.Name(), last)
		select {
		case <-ctx.Done():
			return cli.ExitStatus(render.ExitCode(context.Cause(ctx)))
		case <-old.Done():
			return old.Err()
		case <-stop:
			return nil
		case <-time.After(reselectInterval):
		}
		if c.workload != "" || old.Name() != "" {
			continue
		}
		switch pod, err := c.choosePod(ctx); {
		case err != nil: // the outage has been reported
		case old.Name() != "" || pod.Name() == last:
			pod.Close() // the old connections can still resume
		default:
			c.pod.Swap(pod).Close()
			c.warn(fmt.Errorf("new connections are made from pod %s", pod.Name()))
		}
	}
}

// choosePod opens the first candidate that works.
func (c *connector) choosePod(ctx context.Context) (*client.Pod, error) {
	names, firstErr := c.listCandidates(ctx)
	for _, name := range names {
		pod, err := openPod(ctx, c.app, c.pool, client.PodOptions{
			Namespace: c.namespace, Workload: name, Route: c.route, Verbs: []client.Verb{client.VerbConnect}, OnStatus: reportMoves(c.warn, c.warn),
		})
		if err == nil || ctx.Err() != nil {
			return pod, err
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return nil, firstErr
}

// listCandidates returns at least one workload, or an error.
func (c *connector) listCandidates(ctx context.Context) ([]string, error) {
	if c.workload != "" {
		return []string{c.workload}, nil
	}
	ctx, cancel := c.app.Timeout(ctx)
	defer cancel()
	rows, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
		r, err := operatorsvc.NewOperatorClient(c.pool).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: c.namespace, Page: p})
		return r.GetWorkloads(), r.GetNextPageToken(), r.GetRevision(), err
	})
	if err != nil {
		return nil, err
	}
	if rows = slices.DeleteFunc(rows, func(w *operatorv1.Workload) bool { return w.GetReady() == 0 }); len(rows) == 0 {
		return nil, errs.New(codes.NotFound, client.ReasonWorkloadNotFound, "namespace %s has no ready pod to connect from", c.namespace).
			WithHint("choose another with --namespace; trivet workload list shows the workloads")
	}
	// Jobs end, and DaemonSets often have the network and the DNS of their nodes.
	rank := func(w *operatorv1.Workload) int {
		return slices.Index([]string{"Job", "CronJob", "DaemonSet"}, w.GetKind())
	}
	slices.SortStableFunc(rows, func(a, b *operatorv1.Workload) int { return rank(a) - rank(b) })
	return render.Map(rows, (*operatorv1.Workload).GetName), nil
}

// event is one line of -o jsonl output. Scripts depend on its field names.
type event struct {
	Event   string    `json:"event"` // listening, hosts or warning
	Time    time.Time `json:"time"`
	Address string    `json:"address,omitempty"`
	Pod     string    `json:"pod,omitempty"`
	Reason  string    `json:"reason,omitempty"`
	Message string    `json:"message"`
	Hint    string    `json:"hint,omitempty"`
}

func (c *connector) printWarning(err error) {
	e := errs.From(err)
	c.print(event{Event: "warning", Reason: e.Reason, Message: e.Message, Hint: e.Hint})
}

func (c *connector) print(e event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p, text := c.app.Printer(), strings.TrimSpace(render.Clean(e.Message)+"\n  "+render.Clean(e.Hint))
	switch {
	case p.Format == render.JSONL:
		e.Time = c.app.Now()
		_ = p.WriteLine(e) // the proxy does not depend on the output
	case e.Event == "warning":
		fmt.Fprintln(c.app.Err, "Warning:", text)
	default:
		fmt.Fprintln(p.Out, text)
	}
}
