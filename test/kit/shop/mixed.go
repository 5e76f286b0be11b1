//go:build linux

package shop

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"

	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// Mixed is the shop with services that make many kinds of requests, and log each in a form
// that a test can compare. It adds the Deployment mariadb, and its kv is a Deployment.
//
// The ingress, checkout, cart and catalog also serve TLS. A request is for /ACTION/ID?size=N.
// Its response has N bytes, and its line in the log is "ID STATUS", followed by "PROTOCOL
// OPERATION" if the service asked a database, and by the code if that failed. For the action
// relay, it asks the ingress for /file/ID in the way that it was asked itself, with or without
// TLS, and logs "http GET STATUS". The ingress logs that request as "relay-ID".
type Mixed struct {
	*Shop
	ingress string // an IP address
	client  *http.Client
	sent    int
}

// actions lists what each workload serves.
var actions = []struct {
	workload string
	names    []string
}{
	{"ingress", []string{"file"}},
	{"checkout", []string{"read", "conflict", "missing", "echo", "relay"}},
	{"cart", []string{"read", "conflict", "missing", "echo", "relay", "cache", "miscount"}},
	{"catalog", []string{"read", "conflict", "missing", "echo", "relay", "stock", "restock"}},
	{"orders", []string{"read", "conflict", "missing", "echo", "relay", "stock", "restock"}},
	{"payments", []string{"serving", "unknown"}},
}

// An Order is a request that went to the ingress of [Mixed].
type Order struct {
	// ID is in the path and in the logs, and is the ID of the trace.
	ID string
	// Workload answers it. That is over TLS if the ingress is asked over TLS, except for
	// orders and payments. payments is asked for its health, by gRPC.
	Workload, Action string
	Method           string
	TLS              bool
	// Status is the HTTP status or the gRPC code that the customer got.
	Status string

	size int // of each body
}

// The certificate is made for the image, and names no host.
var anyCertificate = &tls.Config{InsecureSkipVerify: true}

// StartMixed is like [Start] for the shop of mixed requests.
func StartMixed(t testing.TB, c *kubetest.Cluster, namespace string) *Mixed {
	t.Helper()
	m := &Mixed{
		Shop: &Shop{cluster: c, namespace: namespace},
		client: &http.Client{Transport: &http.Transport{
			DialContext: c.Dialer(kubetest.Node1), TLSClientConfig: anyCertificate, MaxIdleConnsPerHost: 32,
		}},
	}
	t.Cleanup(m.client.CloseIdleConnections)
	m.loadImage(t)
	postgres := m.startPostgres(t)
	for _, name := range []string{"mixed stores", "mixed services"} {
		m.apply(t, name, postgres)
		m.run(t, kubetest.Laptop, "kubectl", "-n", namespace,
			"wait", "--for=condition=Available", "deployment", "--all", "--timeout", timeout.String())
	}
	var ingress corev1.Service
	must(t, c.Admin.Get(t.Context(), kubeapi.Services, namespace, "ingress", &ingress))
	m.ingress = ingress.Spec.ClusterIP
	wait.For(t, timeout, "the shop serves", func() error {
		_, err := m.Send(t.Context(), 100, false)
		return err
	})
	return m
}

// Send makes n requests, eight at a time, and returns when all have been answered. Connections
// for HTTP/1 stay open. Send uses gRPC only if withGRPC is set, and closes those connections.
func (m *Mixed) Send(ctx context.Context, n int, withGRPC bool) ([]Order, error) {
	channels := make(map[bool]*grpc.ClientConn)
	for _, secure := range []bool{false, true} {
		port, security := "8081", insecure.NewCredentials()
		if secure {
			port, security = "8444", credentials.NewTLS(anyCertificate)
		}
		channel, err := grpc.NewClient("passthrough:///"+net.JoinHostPort(m.ingress, port), grpc.WithTransportCredentials(security),
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				return m.cluster.Dialer(kubetest.Node1)(ctx, "tcp", address)
			}))
		if err != nil {
			return nil, err
		}
		defer channel.Close()
		channels[secure] = channel
	}

	orders := make([]Order, n)
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(8)
	for i := range orders {
		o := &orders[i]
		*o = m.nextOrder(withGRPC)
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			if o.Workload == "payments" {
				return callPayments(ctx, channels[o.TLS], o)
			}
			return m.sendHTTP(ctx, o)
		})
	}
	return orders, group.Wait()
}

func (m *Mixed) nextOrder(withGRPC bool) Order {
	m.sent++
	random := rand.New(rand.NewPCG(1, uint64(m.sent)))
	choices := actions
	if !withGRPC {
		choices = actions[:len(actions)-1]
	}
	choice := choices[random.IntN(len(choices))]
	o := Order{
		ID: fmt.Sprintf("%032x", m.sent), Workload: choice.workload, Action: choice.names[random.IntN(len(choice.names))],
		Method: http.MethodGet, TLS: random.IntN(2) == 0, size: 1 + random.IntN(200),
	}
	if o.Action == "echo" || o.Action == "conflict" {
		o.Method = http.MethodPost
	}
	if o.Action == "echo" {
		o.size = 1 << random.IntN(20) // up to more than is captured of a call
	}
	return o
}

func (o *Order) traceparent() string { return "00-" + o.ID + "-00f067aa0ba902b7-01" }

func (m *Mixed) sendHTTP(ctx context.Context, o *Order) error {
	scheme, body := "http", ""
	if o.TLS {
		scheme = "https"
	}
	if o.Method == http.MethodPost {
		body = strings.Repeat("x", o.size)
	}
	url := fmt.Sprintf("%s://%s/%s/%s?size=%d", scheme, m.ingress, o.Action, o.ID, o.size)
	req, err := http.NewRequestWithContext(ctx, o.Method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Host, req.Close = o.Workload, o.size%100 == 0
	req.Header = http.Header{"Traceparent": {o.traceparent()}, "X-Id": {o.ID}, "Cookie": {strings.Repeat("secret", o.size%500)}}
	resp, err := m.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode > http.StatusInternalServerError {
		return fmt.Errorf("%s of %s: %s", url, o.Workload, resp.Status)
	}
	o.Status = strconv.Itoa(resp.StatusCode)
	_, err = io.Copy(io.Discard, resp.Body)
	return err
}

func callPayments(ctx context.Context, channel *grpc.ClientConn, o *Order) error {
	request := new(grpc_health_v1.HealthCheckRequest)
	if o.Action == "unknown" {
		request.Service = "secret"
	}
	ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", o.traceparent(), "x-id", o.ID)
	_, err := grpc_health_v1.NewHealthClient(channel).Check(ctx, request)
	o.Status = map[codes.Code]string{codes.OK: "OK", codes.NotFound: "NOT_FOUND"}[status.Code(err)]
	if o.Status == "" {
		return err
	}
	return nil
}

// Log returns the fields after the ID in each line of a workload's log, by ID. payments has none.
func (m *Mixed) Log(t testing.TB, workload string) map[string][][]string {
	t.Helper()
	args := []string{"logs", "deployment/" + workload}
	if workload == "ingress" {
		args = []string{"exec", "deployment/ingress", "--", "cat", "/tmp/access.log"}
	}
	lines := make(map[string][][]string)
	for line := range strings.Lines(m.run(t, kubetest.Laptop, append([]string{"kubectl", "-n", m.namespace}, args...)...)) {
		if fields := strings.Fields(line); len(fields) > 1 {
			lines[fields[0]] = append(lines[fields[0]], fields[1:])
		}
	}
	return lines
}
