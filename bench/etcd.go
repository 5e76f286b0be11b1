//go:build linux

package bench

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/dev/launch"
	"trivet/internal/config"
)

// Names of the etcd baselines. The TLS one is comparable to trivet; most published
// etcd results use plaintext.
const (
	etcdTLS   = "etcd"
	etcdPlain = "etcd plaintext"
)

// etcdOptions configures an etcd store.
type etcdOptions struct {
	exe, dir string
	// tls enables mutual TLS for clients and peers.
	tls bool
	// isolated runs each server in its own network namespace.
	isolated bool
}

// etcdConfig is the configuration file of one server. Other settings, including
// fsync, keep etcd's defaults.
type etcdConfig struct {
	Name      string   `json:"name"`
	DataDir   string   `json:"data-dir"`
	Client    string   `json:"listen-client-urls"`
	Advertise string   `json:"advertise-client-urls"`
	Peer      string   `json:"listen-peer-urls"`
	PeerAdv   string   `json:"initial-advertise-peer-urls"`
	Cluster   string   `json:"initial-cluster"`
	State     string   `json:"initial-cluster-state"`
	Logger    string   `json:"logger"`
	Outputs   []string `json:"log-outputs"`
	// Both are nil for plaintext.
	ClientTLS *etcdTLSConfig `json:"client-transport-security,omitempty"`
	PeerTLS   *etcdTLSConfig `json:"peer-transport-security,omitempty"`
}

type etcdTLSConfig struct {
	Cert string `json:"cert-file"`
	Key  string `json:"key-file"`
	CA   string `json:"trusted-ca-file"`
	Auth bool   `json:"client-cert-auth"`
}

// findEtcd returns the path and version of the installed etcd.
func findEtcd(ctx context.Context) (exe, version string, err error) {
	exe, err = exec.LookPath("etcd")
	if err != nil {
		return "", "", fmt.Errorf("etcd is not installed: %w", err)
	}
	out, err := exec.CommandContext(ctx, exe, "--version").Output()
	if err != nil {
		return "", "", fmt.Errorf("get etcd version: %w", err)
	}
	first, _, _ := strings.Cut(string(out), "\n")
	return exe, strings.TrimPrefix(first, "etcd Version: "), nil
}

// newEtcd configures a three-server etcd store without starting it.
func newEtcd(o etcdOptions) (*store, error) {
	topo, err := newTopology(o.dir, o.isolated)
	if err != nil {
		return nil, err
	}
	st := &store{
		dialect: etcdDialect{}, name: etcdPlain, desc: "plaintext everywhere, log synced to disk",
		topo: topo, creds: insecure.NewCredentials(),
	}
	if o.tls {
		st.name, st.desc = etcdTLS, "mutual TLS everywhere, log synced to disk"
	}
	if err := configureEtcd(st, o); err != nil {
		return nil, errors.Join(err, topo.close())
	}
	return st, nil
}

func configureEtcd(st *store, o etcdOptions) error {
	addrs, err := st.topo.freeAddrs(2)
	if err != nil {
		return err
	}
	scheme := "http://"
	var certs *etcdCerts
	if o.tls {
		scheme = "https://"
		if certs, err = newEtcdCerts(o.dir, st.topo.hosts); err != nil {
			return err
		}
		st.creds = credentials.NewTLS(certs.client)
	}
	var list []string
	for i, a := range addrs {
		st.addresses = append(st.addresses, a[0])
		list = append(list, launch.ServerName(i)+"="+scheme+a[1])
	}
	for i, a := range addrs {
		f := etcdConfig{
			Name: launch.ServerName(i), DataDir: filepath.Join(o.dir, launch.ServerName(i)),
			Client: scheme + a[0], Advertise: scheme + a[0],
			Peer: scheme + a[1], PeerAdv: scheme + a[1],
			Cluster: strings.Join(list, ","), State: "new", Logger: "zap", Outputs: []string{"stderr"},
		}
		if o.tls {
			section := etcdTLSConfig{Cert: certs.cert[i], Key: certs.key[i], CA: certs.ca, Auth: true}
			f.ClientTLS, f.PeerTLS = &section, &section
		}
		path := filepath.Join(o.dir, launch.ServerName(i)+".yaml")
		if err := config.Save(path, &f, 0o600); err != nil {
			return err
		}
		st.procs = append(st.procs, &launch.Process{
			Name: f.Name, Path: o.exe, Args: []string{"--config-file", path}, LogFile: filepath.Join(o.dir, f.Name+".log"),
		})
	}
	return nil
}

type etcdDialect struct{}

func (etcdDialect) put(key string, value []byte) call {
	return call{method: "/etcdserverpb.KV/Put", body: encodePut(key, value)}
}

func (etcdDialect) get(key string, linearizable bool) call {
	return call{method: "/etcdserverpb.KV/Range", body: encodeRange(key, !linearizable)}
}

func (etcdDialect) isLeader(ctx context.Context, cc *grpc.ClientConn) (bool, error) {
	var in, out []byte
	if err := cc.Invoke(ctx, "/etcdserverpb.Maintenance/Status", &in, &out); err != nil {
		return false, err
	}
	return decodeIsLeader(out)
}

// electionTime has only millisecond precision for etcd.
func (etcdDialect) electionTime(log string) (time.Time, bool) {
	return lastRecordTime(log, "became leader at term", "ts")
}

// clientTLS returns the TLS configuration for etcd clients.
func clientTLS(cert tls.Certificate, roots *x509.CertPool) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: roots, Certificates: []tls.Certificate{cert}, NextProtos: []string{"h2"}}
}
