//go:build linux

package bootstrap

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
)

// Object names. The Helm chart uses the same names.
const (
	secretName    = "trivet-ca"
	serverAccount = "trivet-server"
	nodeAccount   = "trivet-node"
)

const (
	// requestTimeout bounds one sequence of requests to the API server.
	requestTimeout = 10 * time.Second
	retryMin       = 100 * time.Millisecond
	retryMax       = 5 * time.Second
)

// Config configures [Open]. All fields but Ephemeral are required.
type Config struct {
	Client    *kubeapi.Client
	Namespace string
	// Cluster is the cluster name in the CA. Empty accepts the name of an existing CA.
	Cluster string
	// Servers lists the advertised host:port of every server.
	Servers []string
	// DataDir is the server's data directory.
	DataDir string
	// Ephemeral means that DataDir is expected to vanish with the pod.
	Ephemeral bool
	Logger    *slog.Logger
}

// An Installation is one server's view of the objects that the servers share. It is
// safe for concurrent use.
type Installation struct {
	cfg  Config
	keys *keys
	// emptyVolume reports that the volume had no copy of the keys.
	emptyVolume bool

	recorded atomic.Bool           // the ConfigMap records the Raft cluster
	lastErr  atomic.Pointer[error] // result of the latest publish
}

// Open loads the keys from the data directory. If there are none, it reads or creates
// the Secret, retrying until ctx is done.
func Open(ctx context.Context, cfg Config) (*Installation, error) {
	k, err := loadKeys(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	in := &Installation{cfg: cfg, keys: k, emptyVolume: k == nil}
	if !in.emptyVolume {
		return in, in.checkName()
	}
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		in.keys, err = in.fetchKeys(ctx)
		if err == nil {
			if err := in.checkName(); err != nil {
				return nil, err
			}
			return in, in.keys.save(cfg.DataDir)
		}
		cfg.Logger.Warn("failed to obtain the CA; retrying", "err", err, "hint", errs.From(err).Hint)
		if backoff.Wait(ctx) != nil {
			return nil, err
		}
	}
}

// checkName refuses a cluster name that cannot take effect.
func (in *Installation) checkName() error {
	name := in.keys.root.Cluster()
	if in.cfg.Cluster == "" || in.cfg.Cluster == name {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "clusterName is %s, but the installation's CA has the name %s", in.cfg.Cluster, name).
		WithHint("set clusterName to %s; it cannot change after the first installation", name)
}

// Keyring returns the first seal key. Later keys are in the replicated state.
func (in *Installation) Keyring() *seal.Keyring { return in.keys.ring }

// IssueCredentials returns in-memory credentials for the named server, and the sealed
// issuing CA that signed them, for a new cluster to import.
func (in *Installation) IssueCredentials(name string) (src *pki.Source, issuing []byte, err error) {
	now := time.Now()
	ca, err := in.keys.root.NewCA(now)
	if err != nil {
		return nil, nil, err
	}
	creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: ca.Cluster, Role: pki.RoleServer, Name: name}}, now)
	if err != nil {
		return nil, nil, err
	}
	issuing, err = provision.SealIssuing(in.keys.ring, ca)
	return pki.NewSource(creds), issuing, err
}
