//go:build linux

package bootstrap

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/sys/fsutil"
)

const (
	// The keys of the Secret are named like the files of "trivet admin ca init".
	keyRootCert = "root.crt"
	keyRootKey  = "root.key"
	keyKeyring  = seal.FileName
	// keysFile, in the data directory, holds the Secret's data as JSON.
	keysFile = "ca.json"
	// keysVersion is the format version of the Secret's data.
	keysVersion = 1
)

// keys is the content of the Secret.
type keys struct {
	data map[string][]byte
	root *pki.Root // the root in data, or its renewal
	ring *seal.Keyring
}

// earliestYear precedes every release. A machine without a clock battery boots earlier.
const earliestYear = 2026

func generateKeys(cluster string) (*keys, error) {
	// The root is permanent, and would be created with part of its lifetime gone.
	if now := time.Now(); now.Year() < earliestYear {
		return nil, errs.Errorf(codes.FailedPrecondition, "cannot create the CA while the clock shows %s", now.UTC().Format(time.DateOnly)).
			WithHint("synchronize this machine's clock with NTP")
	}
	root, err := pki.NewRoot(cluster, time.Now())
	if err != nil {
		return nil, err
	}
	cert, key, err := root.PEM()
	if err != nil {
		return nil, err
	}
	ring, err := seal.New()
	if err != nil {
		return nil, err
	}
	return &keys{root: root, ring: ring, data: map[string][]byte{keyRootCert: cert, keyRootKey: key, keyKeyring: ring.Encode()}}, nil
}

// parseKeys parses the data of the Secret. source names it in errors.
func parseKeys(source string, data map[string][]byte) (*keys, error) {
	if err := format.CheckText(source, string(data[format.FileName]), keysVersion); err != nil {
		return nil, err
	}
	root, err := pki.ParseRoot(data[keyRootCert], data[keyRootKey])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	// The Secret is immutable, so every start renews a root that is due.
	if root, err = root.Renew(time.Now()); err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	ring, err := seal.Decode(data[keyKeyring])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	return &keys{data: data, root: root, ring: ring}, nil
}

// chooseRoot returns the root certificate to publish in place of published. Each server has its
// own renewal of the root, and they agree on the one that lasts longest.
func (k *keys) chooseRoot(published string) (string, error) {
	if certs := pki.ListCertificates([]byte(published)); len(certs) == 1 && pki.Renews(certs[0], k.root.Certificate()) {
		return published, nil
	}
	cert, _, err := k.root.PEM()
	return string(cert), err
}

// IsVolume reports whether dir is the data directory of a server on Kubernetes.
func IsVolume(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, keysFile))
	return err == nil
}

// loadKeys returns the keys saved in dir, or nil if there are none.
func loadKeys(dir string) (*keys, error) {
	path := filepath.Join(dir, keysFile)
	raw, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var data map[string][]byte
	if err := json.Unmarshal(raw, &data); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return parseKeys(path, data)
}

func (k *keys) save(dir string) error {
	raw, err := json.Marshal(k.data)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return fsutil.WriteFile(filepath.Join(dir, keysFile), raw, 0o600)
}

// fetchKeys reads the Secret, or creates it if the installation is new.
func (in *Installation) fetchKeys(ctx context.Context) (*keys, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return in.ensureSecret(ctx, func() (*keys, error) {
		switch published, _, err := in.readConfigMap(ctx, kube.ClusterConfigMap); {
		case err != nil:
			return nil, err
		case published.Data[kube.KeyCA] != "":
			return nil, errs.Errorf(codes.FailedPrecondition, "the installation has a CA, but Secret %s is missing", secretName).
				WithHint("a server that has its volume restores the Secret; if none has, %s", recoveryHint)
		}
		return generateKeys(in.cfg.Cluster)
	})
}

// restoreSecret recreates a deleted Secret. It fails if the Secret has another CA.
func (in *Installation) restoreSecret(ctx context.Context) error {
	stored, err := in.ensureSecret(ctx, func() (*keys, error) { return in.keys, nil })
	if err != nil || bytes.Equal(stored.data[keyRootCert], in.keys.data[keyRootCert]) {
		return err
	}
	return errs.New(codes.FailedPrecondition, pki.ReasonForeignCA,
		"this server's volume and Secret %s belong to different installations", secretName).
		WithHint("to keep the volume's data, save a copy of the Secret and delete it; " +
			"delete the volume's claim and the pod only if the other servers are ready without this one")
}

// ensureSecret returns the keys in the Secret, which it creates from the result of
// initial if necessary.
func (in *Installation) ensureSecret(ctx context.Context, initial func() (*keys, error)) (*keys, error) {
	for {
		var secret corev1.Secret
		err := in.cfg.Client.Get(ctx, kubeapi.Secrets, in.cfg.Namespace, secretName, &secret)
		if err == nil {
			return parseKeys("Secret "+secretName, secret.Data)
		}
		if !apierrors.IsNotFound(err) {
			return nil, err
		}
		k, err := initial()
		if err != nil {
			return nil, err
		}
		secret = corev1.Secret{ObjectMeta: objectMeta(secretName), Immutable: new(true), Data: maps.Clone(k.data)}
		if err := in.cfg.Client.Create(ctx, kubeapi.Secrets, in.cfg.Namespace, &secret); !apierrors.IsAlreadyExists(err) {
			return k, err
		}
	}
}
