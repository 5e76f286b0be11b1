package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/build"
	"trivet/internal/devenv/demo"
	"trivet/internal/render"
	"trivet/internal/sys/fsutil"
	"trivet/local/devdocker"
)

const (
	// guestCommand is the hidden command that runs in the container, and guestDir its
	// working directory.
	guestCommand = "dev-guest"
	guestDir     = "/data/dev"
	// credentialsDir keeps the credentials for a container apart from those of a cluster
	// that has run natively in the same directory.
	credentialsDir = "container-credentials"
)

// A daemon has the same port on the laptop as in the container, so that the address that it
// advertises works in both. The range is below those that the kernels and package launch use.
const firstPort, portCount, portAttempts = 10000, 2000, 100

var credentialFiles = []string{pki.RootFile, pki.ChainFile, pki.KeyFile}

// A guestRequest tells the container what to run.
type guestRequest struct {
	// Dev is nil for the demo.
	Dev *devOptions
	// PostgresURL is the content of Dev.Postgres.URLFile.
	PostgresURL []byte
	// LogPrefix makes the name of a log file its path on the laptop.
	LogPrefix string
}

// A guestReply describes the cluster in a container, with addresses that are valid there.
type guestReply struct {
	devStatus
	// Credentials has the operator's credentialFiles.
	Credentials map[string][]byte
}

// startContainer finds the image and starts it. cfg needs only LogDir, Stderr and Network.
func startContainer(ctx context.Context, app *cli.App, cfg devdocker.Config) (*devdocker.Container, error) {
	executable, err := os.Executable()
	if err != nil {
		return nil, err
	}
	own := devdocker.Build{Executable: executable, Version: build.Version, Commit: build.Commit()}
	cfg.Image, err = devdocker.FindImage(ctx, app.Getenv("TRIVET_IMAGE"), own, printLines(app.Err))
	if err != nil {
		return nil, err
	}
	cfg.Args, cfg.User = []string{guestCommand}, cmp.Or(app.UserName(), "developer")
	cfg.Warn = func(err error) { app.Warn(err.Error()) }
	return devdocker.Start(ctx, cfg)
}

func demoInDocker(ctx context.Context, app *cli.App, dir string, out io.Writer) (*demo.Report, error) {
	container, err := startContainer(ctx, app, devdocker.Config{LogDir: dir, Stderr: out})
	if err != nil {
		return nil, err
	}
	defer container.Close()
	report := new(demo.Report)
	return report, container.Call(guestRequest{}, report)
}

// startInDocker starts a cluster in a container, and makes it reachable on the loopback.
func startInDocker(ctx context.Context, app *cli.App, o devOptions) (*devCluster, error) {
	postgresURL, err := readPostgresURL(o.Postgres.URLFile)
	if err != nil {
		return nil, err
	}
	container, err := startContainer(ctx, app, devdocker.Config{LogDir: o.Dir, Stderr: app.Err, Network: postgresURL != nil})
	if err != nil {
		return nil, err
	}
	d := &dockerCluster{Container: container, dir: o.Dir}
	status, err := d.start(o, postgresURL)
	if err != nil {
		return nil, errors.Join(err, d.close())
	}
	if o.Nodes > 0 {
		fmt.Fprintf(app.Err, "forwarding http://%s/ to the sample in the container %s\n", status.SampleAddr, container.Name)
	}
	return &devCluster{devStatus: status, supervise: container.Wait, close: d.close}, nil
}

// readPostgresURL returns nil if path is empty.
func readPostgresURL(path string) ([]byte, error) {
	if path == "" {
		return nil, nil
	}
	url, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	cfg, err := pgconn.ParseConfig(strings.TrimSpace(string(url)))
	if err != nil {
		return nil, fmt.Errorf("%s does not contain a valid connection URL", path) // err may quote the password
	}
	ip, _ := netip.ParseAddr(cfg.Host)
	if ip.IsLoopback() || cfg.Host == "localhost" || strings.HasPrefix(cfg.Host, "/") {
		return nil, render.Usagef("--postgres-url-file: in a container, %s is not this machine", cfg.Host).
			WithHint("use the host name host.docker.internal in %s", path)
	}
	return url, nil
}

// A dockerCluster owns a container, and the listeners and files that lead to it.
type dockerCluster struct {
	*devdocker.Container
	dir       string
	listeners []net.Listener
}

// start returns the status with addresses that are valid on the laptop.
func (d *dockerCluster) start(o devOptions, postgresURL []byte) (devStatus, error) {
	o.Listen = make(map[string]string)
	var servers []string
	for i, name := range daemonNames(o.Servers, o.Nodes) {
		address, err := d.publish("")
		if err != nil {
			return devStatus{}, err
		}
		o.Listen[name] = address
		if i < o.Servers {
			servers = append(servers, address)
		}
	}
	var reply guestReply
	if err := d.Call(guestRequest{Dev: &o, PostgresURL: postgresURL, LogPrefix: d.dir + string(filepath.Separator)}, &reply); err != nil {
		return devStatus{}, err
	}
	var sampleErr, metricsErr error
	if o.Nodes > 0 {
		reply.SampleAddr, sampleErr = d.publish(reply.SampleAddr)
		if o.Prometheus {
			reply.MetricsAddr, metricsErr = d.publish(reply.MetricsAddr)
		}
	}
	return reply.devStatus, errors.Join(sampleErr, metricsErr, d.writeContext(servers, reply.Credentials),
		os.WriteFile(filepath.Join(d.dir, containerFile), []byte(d.Name), 0o600))
}

// daemonNames returns the names that package devenv gives to the servers, and then to the nodes.
func daemonNames(servers, nodes int) (names []string) {
	for i := range servers {
		names = append(names, fmt.Sprint("server-", i+1))
	}
	for i := range nodes {
		names = append(names, fmt.Sprint("node-", i+1))
	}
	return names
}

// publish returns a new loopback address that leads to target in the container. If target is
// empty, it leads to the same address there.
func (d *dockerCluster) publish(target string) (address string, err error) {
	for range portAttempts {
		address = fmt.Sprint("127.0.0.1:", firstPort+rand.N(portCount))
		var ln net.Listener
		if ln, err = net.Listen("tcp4", address); err == nil {
			d.listeners = append(d.listeners, ln)
			d.Forward(ln, cmp.Or(target, address))
			return address, nil
		}
	}
	return "", fmt.Errorf("find a free port: %w", err)
}

// writeContext writes the same contexts as package devenv does.
func (d *dockerCluster) writeContext(servers []string, credentials map[string][]byte) error {
	dir := filepath.Join(d.dir, credentialsDir)
	// After a crash, the directory has the server addresses of another cluster.
	if err := errors.Join(os.RemoveAll(dir), fsutil.MkdirPrivate(dir)); err != nil {
		return err
	}
	for _, name := range credentialFiles {
		if err := os.WriteFile(filepath.Join(dir, name), credentials[name], 0o600); err != nil {
			return err
		}
	}
	file := client.NewFile(filepath.Join(d.dir, contextFile))
	for _, name := range []string{"dev", "dev-operator"} {
		file.Put(client.Context{Name: name, Servers: servers, Credentials: dir, Namespace: client.DefaultNamespace})
	}
	return file.Save()
}

func (d *dockerCluster) close() error {
	for _, ln := range d.listeners {
		ln.Close()
	}
	d.Close()
	return os.RemoveAll(filepath.Join(d.dir, containerFile))
}
