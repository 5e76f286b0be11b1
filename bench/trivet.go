package bench

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/engine"
	"trivet/internal/launch"
	"trivet/internal/pki"
	"trivet/internal/portmux"
	"trivet/internal/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	clusterName = "bench"
	benchName   = "bench"
	leafTTL     = 7 * 24 * time.Hour
)

// trivetOptions say which trivet.
type trivetOptions struct {
	exe string
	dir string
	// name of the store in results; empty: made of logStore.
	name string
	// apart puts every server into a network namespace of its own.
	apart bool
	// faults lets the servers be disturbed through faultFile, if they were
	// built for that.
	faults bool
}

// trivet is a store of three trivet servers.
type trivet struct {
	store
	operator *pki.Source
	pkiDir   string
}

// newTrivet writes the files of three servers; no process runs yet.
func newTrivet(o trivetOptions) (*trivet, error) {
	name := cmp.Or(o.name, "trivet")
	t := &trivet{pkiDir: filepath.Join(o.dir, "pki")}
	want := provision.Options{
		Dir: t.pkiDir, Cluster: clusterName, Operators: []string{benchName}, Clients: []string{benchName}, Nodes: []string{benchName}, TTL: leafTTL,
	}
	for i := range servers {
		want.Servers = append(want.Servers, launch.ServerName(i))
	}
	if err := os.MkdirAll(t.pkiDir, 0o700); err != nil {
		return nil, fmt.Errorf("make the directory of %s: %w", name, err)
	}
	if _, err := provision.Init(want, time.Now()); err != nil {
		return nil, err
	}
	var err error
	if t.operator, err = pki.OpenSource(filepath.Join(t.pkiDir, provision.OperatorDir, benchName)); err != nil {
		return nil, err
	}
	site, err := newSite(o.dir, o.apart)
	if err != nil {
		return nil, err
	}
	t.store = store{
		dialect: trivetDialect{}, name: name, what: "mutual TLS everywhere, log synced to disk", site: site,
		creds: portmux.ClientCredentials(pki.ClientConfig(t.operator, pki.Policy{ALPN: []string{"h2"}}), nil),
	}
	if err := t.configure(o); err != nil {
		return nil, errors.Join(err, site.close())
	}
	return t, nil
}

func (t *trivet) configure(o trivetOptions) error {
	addrs, err := t.site.listen(2)
	if err != nil {
		return err
	}
	var cfgs []launch.ServerConfig
	for i, a := range addrs {
		_, adminPort, err := net.SplitHostPort(a[1])
		if err != nil {
			return err
		}
		name := launch.ServerName(i)
		t.addresses = append(t.addresses, a[0])
		cfgs = append(cfgs, launch.ServerConfig{
			Name:      name,
			DataDir:   filepath.Join(o.dir, name),
			Bundle:    filepath.Join(t.pkiDir, provision.ServersDir, name),
			Listen:    a[0],
			Advertise: a[0],
			Admin:     net.JoinHostPort("127.0.0.1", adminPort),
			// One identity simulates many clients, so disable the per-identity limits.
			Limits: launch.LimitsConfig{Connections: -1, Calls: -1, Watches: -1},
		})
	}
	if t.procs, err = launch.NewCluster(o.exe, o.dir, cfgs); err != nil {
		return err
	}
	if o.faults {
		for i, p := range t.procs {
			p.Env = []string{"TRIVET_FAULTS=" + t.faultFile(i)}
		}
	}
	return nil
}

// faultFile disturbs a server from inside (internal/fault).
func (t *trivet) faultFile(i int) string {
	return filepath.Join(t.site.dir, launch.ServerName(i)+".faults")
}

// client connects to a server as what the bundle says, with gRPC's own codec.
func (t *trivet) client(i int, folder string) (*grpc.ClientConn, error) {
	src, err := pki.OpenSource(filepath.Join(t.pkiDir, folder, benchName))
	if err != nil {
		return nil, err
	}
	cc, err := grpc.NewClient("passthrough:///"+t.addresses[i],
		grpc.WithTransportCredentials(portmux.ClientCredentials(pki.ClientConfig(src, pki.Policy{ALPN: []string{"h2"}}), nil)),
		grpc.WithContextDialer(t.site.dial), grpc.WithDisableServiceConfig())
	if err != nil {
		return nil, fmt.Errorf("make a client of %s: %w", t.procs[i].Name, err)
	}
	return cc, nil
}

// operators connects to every server as an operator.
func (t *trivet) operators() ([]operatorsvc.OperatorClient, func(), error) {
	var conns []*grpc.ClientConn
	end := func() {
		for _, cc := range conns {
			_ = cc.Close() // the first close always works
		}
	}
	var out []operatorsvc.OperatorClient
	for i := range t.procs {
		cc, err := t.client(i, provision.OperatorDir)
		if err != nil {
			end()
			return nil, nil, err
		}
		conns = append(conns, cc)
		out = append(out, operatorsvc.NewOperatorClient(cc))
	}
	return out, end, nil
}

// many is above all that a bench puts into the state.
const many = 1 << 30

// unlimit takes the bounds of the state away: here one identity stands for many.
func (t *trivet) unlimit(ctx context.Context) error {
	ops, end, err := t.operators()
	if err != nil {
		return err
	}
	defer end()
	_, err = ops[0].SetLimits(ctx, &operatorv1.SetLimitsRequest{Limits: &operatorv1.Limits{
		SessionsPerIdentity: many, InterceptsPerIdentity: many, InterceptsPerNamespace: many, WorkloadsPerNode: many, AgentsPerNode: many,
	}}, grpc.WaitForReady(true))
	if err != nil {
		return fmt.Errorf("take the limits away: %w", err)
	}
	return nil
}

type trivetDialect struct{}

const operatorService = "/trivet.operator.v1.Operator/"

// methodPutStream is the streaming form of put, with the same messages.
const methodPutStream = operatorService + "PutConfigStream"

func (trivetDialect) put(key string, value []byte) call {
	return call{method: operatorService + "PutConfig", body: encodePut(key, value)}
}

func (trivetDialect) get(key string, linearizable bool) call {
	level := "stale"
	if linearizable {
		level = "linearizable"
	}
	return call{method: operatorService + "GetConfig", body: encodeGet(key), md: metadata.Pairs(engine.MetaConsistency, level)}
}

func (trivetDialect) leads(ctx context.Context, cc *grpc.ClientConn) (bool, error) {
	var in, out []byte
	if err := cc.Invoke(ctx, operatorService+"Status", &in, &out, grpc.ForceCodecV2(passthrough{})); err != nil {
		return false, err
	}
	st := new(operatorv1.StatusResponse)
	if err := proto.Unmarshal(out, st); err != nil {
		return false, fmt.Errorf("decode a status: %w", err)
	}
	return st.GetServer() != "" && st.GetServer() == st.GetLeader(), nil
}

// elected looks for Raft's own record, which has the moment.
func (trivetDialect) elected(log string) (time.Time, bool) {
	return lastRecord(log, "entering leader state", "time")
}

// lastRecord finds the last record of a log of JSON objects whose text contains
// words, and the time in one of its fields.
func lastRecord(log, words, field string) (at time.Time, ok bool) {
	for line := range strings.Lines(log) {
		if !strings.Contains(line, words) {
			continue
		}
		var rec map[string]any
		if json.Unmarshal([]byte(line), &rec) != nil {
			continue
		}
		text, _ := rec[field].(string)
		if t, err := time.Parse(time.RFC3339Nano, text); err == nil {
			at, ok = t, true
		}
	}
	return at, ok
}
