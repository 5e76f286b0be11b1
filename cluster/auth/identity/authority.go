//go:build linux

package identity

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/sys/fsutil"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Error reasons.
const (
	// ReasonNoIssuingKey means that the cluster has no issuing CA.
	ReasonNoIssuingKey = "NO_ISSUING_KEY"
	// ReasonTokenInvalid means that the token is unknown or its secret is wrong.
	ReasonTokenInvalid = fsm.ReasonTokenInvalid
	// ReasonNameRequired means that the token allows several names and none was
	// given.
	ReasonNameRequired = "NAME_REQUIRED"
	// ReasonEnrollRate means that the enrollment rate limit was exceeded.
	ReasonEnrollRate = "ENROLL_RATE"
	// ReasonDenied means that the identity is on the deny-list.
	ReasonDenied = fsm.ReasonIdentityDenied
)

// Rate (per second) and burst of Enroll RPCs on one server. Each costs a signature
// check and, with a valid token, a write.
const (
	enrollRate  = 50
	enrollBurst = 200
)

// Core is the part of the engine that this package uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Config configures an Authority.
type Config struct {
	Core   Core
	Sealer *Sealer
	// Source provides the server's credentials.
	Source *pki.Source
	// DataDir receives copies of the keyring and of the issuing CA.
	DataDir string
	// Issuing is the sealed issuing CA that the first leader imports. It defaults to
	// provision.IssuingFile in the credentials directory, if that exists.
	Issuing []byte
	// HasRootKey says that the servers hold the root key, which rules out a [Retirement].
	HasRootKey bool
	// AuthenticateNode, if not nil, verifies a Kubernetes ServiceAccount token and
	// returns the name of its node.
	AuthenticateNode func(ctx context.Context, token string) (string, error)
	// ServerCertificates returns the leaf certificate of every Raft member.
	ServerCertificates func(context.Context) ([]*x509.Certificate, error)
	// StageSealKey calls [Sealer.Stage] on every Raft member.
	StageSealKey func(ctx context.Context, secret []byte) error
	// Expel removes the Raft members with the given name.
	Expel func(ctx context.Context, name string) error
	// Advertise is this server's main address.
	Advertise string
	// VerifyClock, if not nil, returns an error while this server's clock is known to be
	// wrong. It then issues no certificates by enrollment or renewal.
	VerifyClock func() error
	// IsLeader reports whether this server is the leader.
	IsLeader func() bool
	Logger   *slog.Logger
	Audit    *audit.Log
}

// An Authority issues certificates and manages tokens and keys.
type Authority struct {
	cfg Config
	now func() time.Time

	// tokenRate limits enrollments with usable tokens, and sourceRate all other enrollments.
	tokenRate, sourceRate *limit.Rate

	mu       sync.Mutex
	ca       *pki.CA // cached for caRow and caCreds; guarded by mu
	caRow    *commandv1.KeyRow
	caCreds  *pki.Credentials
	fallback []byte // copy of the issuing CA on disk; guarded by mu
}

// New returns an Authority after saving the keyring in cfg.DataDir.
func New(cfg Config) (*Authority, error) {
	if cfg.VerifyClock == nil {
		cfg.VerifyClock = func() error { return nil }
	}
	if w := cfg.Source.Credentials().Warning(); w != "" {
		cfg.Logger.Warn("private key has insecure permissions", "warning", w)
	}
	if err := cfg.Sealer.Ring().Save(cfg.DataDir); err != nil {
		return nil, fmt.Errorf("save keyring: %w", err)
	}
	if dir := cfg.Source.Dir(); dir != "" && len(cfg.Issuing) == 0 {
		data, err := os.ReadFile(filepath.Join(dir, provision.IssuingFile))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("read issuing CA: %w", err)
		}
		cfg.Issuing = data
	}
	a := &Authority{cfg: cfg, now: time.Now, fallback: cfg.Issuing}
	a.tokenRate, a.sourceRate = limit.NewRate(enrollRate, enrollBurst), limit.NewRate(enrollRate, enrollBurst)
	// An issuing CA in the data directory takes precedence over the configured CA.
	switch data, err := os.ReadFile(filepath.Join(cfg.DataDir, provision.IssuingFile)); {
	case err == nil:
		a.fallback = data
	case !errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("read the issuing CA: %w", err)
	}
	return a, nil
}

// activeCA returns the issuing CA that is active in root.
func (a *Authority) activeCA(root *fsm.Root) (*pki.CA, error) {
	row := activeKey(root, KindIssuing)
	if row == nil {
		return nil, errs.New(codes.Unavailable, ReasonNoIssuingKey, "cluster has no issuing CA").
			WithHint("it is imported from the server credentials at first start; otherwise run `trivet admin ca rotate --dir DIR`").
			WithRetry(time.Second)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	creds := a.cfg.Source.Credentials()
	if a.ca != nil && a.caRow == row && a.caCreds == creds {
		return a.ca, nil
	}
	ca, err := sealedCA(row).Open(a.cfg.Sealer.Ring(), creds.RootPEM())
	if err != nil {
		return nil, err
	}
	a.ca, a.caRow, a.caCreds = ca, row, creds
	return ca, nil
}

// sign issues a certificate for id and the key in csr. previous is the certificate that
// it replaces, or nil.
func (a *Authority) sign(ca *pki.CA, id pki.ID, cutoff int64, csr []byte, previous *x509.Certificate) (pki.Signed, error) {
	now := a.now()
	ttl := pki.DefaultTTL(id.Role)
	if previous != nil {
		// A renewal shortens neither the lifetime nor the time left. The latter is longer if
		// the clock was ahead then or is behind now.
		ttl = max(ttl, previous.NotAfter.Sub(previous.NotBefore)-pki.Skew, previous.NotAfter.Sub(now))
	}
	if remaining := ca.NotAfter().Sub(now); remaining > 0 {
		ttl = min(ttl, remaining)
	}
	chain, err := ca.SignCSR(csr, pki.Template{ID: id, TTL: ttl, Cutoff: &cutoff}, now)
	return pki.Signed{Chain: chain, Roots: a.cfg.Source.Credentials().RootPEM()}, err
}

// renewSelf issues this server's next certificate. It uses only local state, so the
// cluster can restart after every server certificate has expired.
func (a *Authority) renewSelf(_ context.Context, csr []byte) (pki.Signed, error) {
	if err := a.cfg.VerifyClock(); err != nil {
		return pki.Signed{}, err
	}
	id := a.cfg.Source.Credentials().ID
	root := a.cfg.Core.Root()
	if row, ok := root.Identity(id.String()); ok && row.GetDenied() {
		return pki.Signed{}, errs.New(codes.PermissionDenied, ReasonDenied, "%s is on the deny-list: %s", id, row.GetReason()).
			WithHint("an operator can lift the denial with `trivet admin identity allow server/%s`", id.Name)
	}
	ca, err := a.activeCA(root)
	retired := err == nil && a.isRetired(ca)
	if retired || errs.Reason(err) == ReasonNoIssuingKey {
		// Without a leader, the log has not been replayed yet.
		ca, err = a.fallbackCA(cmp.Or(err, errors.New("issuing CA is retired")))
	}
	if err != nil {
		return pki.Signed{}, err
	}
	return a.sign(ca, id, max(cutoffOf(root, id), a.cfg.Source.Revocations().Cutoff(id)), csr, a.cfg.Source.Credentials().Leaf())
}

func (a *Authority) isRetired(ca *pki.CA) bool {
	return slices.Contains(a.cfg.Source.Revocations().Issuers, pki.Fingerprint(ca.Issuing().RawSubjectPublicKeyInfo))
}

// fallbackCA returns the issuing CA saved on disk, or notFound if there is none.
func (a *Authority) fallbackCA(notFound error) (*pki.CA, error) {
	a.mu.Lock()
	data := a.fallback
	a.mu.Unlock()
	if len(data) == 0 {
		return nil, notFound
	}
	i, err := provision.DecodeSealedCA(data)
	if err != nil {
		return nil, err
	}
	return i.Open(a.cfg.Sealer.Ring(), a.cfg.Source.Credentials().RootPEM())
}

// serverAddresses returns the sorted addresses of all servers.
func (a *Authority) serverAddresses(root *fsm.Root) []string {
	var out []string
	for row := range root.Servers {
		if row.GetAddress() != "" {
			out = append(out, row.GetAddress())
		}
	}
	if len(out) == 0 {
		out = []string{a.cfg.Advertise}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// persistKeys saves the keyring and the issuing CA for the next start.
func (a *Authority) persistKeys(root *fsm.Root) error {
	ring := a.cfg.Sealer.Ring()
	save := func() error { return ring.Save(a.cfg.DataDir) }
	if err := writeIfChanged(filepath.Join(a.cfg.DataDir, seal.FileName), ring.Encode(), save); err != nil {
		return err
	}
	row := activeKey(root, KindIssuing)
	if row == nil {
		return nil
	}
	data := sealedCA(row).Encode()
	path := filepath.Join(a.cfg.DataDir, provision.IssuingFile)
	if err := writeIfChanged(path, data, func() error { return fsutil.WriteFile(path, data, 0o600) }); err != nil {
		return err
	}
	a.mu.Lock()
	a.fallback = data
	a.mu.Unlock()
	return nil
}

// writeIfChanged calls write unless the file already contains data.
func writeIfChanged(path string, data []byte, write func() error) error {
	if have, err := os.ReadFile(path); err == nil && bytes.Equal(have, data) {
		return nil
	}
	return write()
}
