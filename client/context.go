package client

import (
	"cmp"
	"errors"
	"io/fs"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
)

// A Context holds the addresses of a cluster and the credentials to use with it.
type Context struct {
	Name        string   `json:"name" doc:"Name of the context, unique in its file."`
	Servers     []string `json:"servers" doc:"Server addresses (host:port) in order of preference."`
	Pinned      bool     `json:"pinned,omitempty" doc:"Connect only to the servers that this context lists. If false, the client also saves the addresses that the servers advertise in the credentials directory, and uses them as fallbacks."`
	Credentials string   `json:"credentials,omitempty" doc:"Directory with ca.crt, tls.crt and tls.key. A relative path is resolved against the directory of the context file."`
	Namespace   string   `json:"namespace,omitempty" doc:"Default namespace."`
	OwnPrograms bool     `json:"ownPrograms,omitempty" doc:"Set by trivet dev if the workloads are your own programs, which you edit in place. A replay then goes to the workload itself, even if it writes."`

	// Kubernetes is set by [LoadContext] if the cluster comes from a kubeconfig. Servers is
	// then optional, and the credentials are unused.
	Kubernetes *Kubernetes `json:"-"`

	getenv func(string) string // LoadOptions.Getenv, or nil
}

// DefaultNamespace applies if no namespace is specified.
const DefaultNamespace = "default"

// Validate checks that the context is complete. It does not read any files.
func (c Context) Validate() error {
	bad := func(format string, args ...any) *errs.Error {
		return errs.Errorf(codes.InvalidArgument, "context %q: "+format, append([]any{c.Name}, args...)...)
	}
	if len(c.Servers) == 0 && c.Kubernetes == nil {
		return bad("no servers").WithHint(`list the server addresses under "servers", or use --server`)
	}
	for _, s := range c.Servers {
		if err := dialer.ValidateAddress(s); err != nil {
			return bad("%w", err)
		}
	}
	if k := c.Kubernetes; k != nil {
		if k.cluster == nil {
			return bad("Kubernetes was not set by LoadContext")
		}
		return nil // the credentials come from the login
	}
	if c.Credentials == "" {
		return bad("no credentials").
			WithHint(`run "trivet login", or set "credentials" to your credentials directory`)
	}
	return nil
}

// A File is a YAML file of named contexts, similar to a kubeconfig. It is not safe
// for concurrent use.
type File struct {
	CurrentContext string    `json:"currentContext" doc:"Name of the context that commands use by default."`
	Contexts       []Context `json:"contexts" doc:"Clusters and the credentials for them."`

	path string
}

// DefaultPath returns $TRIVET_CONFIG if it is set, and otherwise trivet/config.yaml
// under $XDG_CONFIG_HOME or ~/.config. getenv is usually [os.Getenv].
func DefaultPath(getenv func(string) string) (string, error) {
	if p := getenv("TRIVET_CONFIG"); p != "" {
		return p, nil
	}
	return userConfigPath(getenv)
}

func userConfigPath(getenv func(string) string) (string, error) {
	dir := getenv("XDG_CONFIG_HOME")
	if !filepath.IsAbs(dir) { // the XDG specification ignores relative paths
		home := cmp.Or(getenv("HOME"), getenv("USERPROFILE")) // Windows sets USERPROFILE
		if home == "" {
			return "", errs.New(codes.FailedPrecondition, ReasonNoContext,
				"cannot locate the context file: neither HOME nor XDG_CONFIG_HOME is set").
				WithHint("set TRIVET_CONFIG to the path of a context file")
		}
		dir = filepath.Join(home, ".config")
	}
	return filepath.Join(dir, "trivet", "config.yaml"), nil
}

// LoadFile reads the context file at path. It does not validate the contexts, so an
// incomplete context does not affect the valid ones.
func LoadFile(path string) (*File, error) {
	f, err := config.Load[File](path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errs.New(codes.NotFound, ReasonNoContext, "no context file at %s: %w", path, fs.ErrNotExist).
			WithHint("run trivet login or trivet dev, or correct TRIVET_CONFIG")
	} else if err != nil {
		return nil, err
	}
	f.path = path
	seen := map[string]bool{}
	for i := range f.Contexts {
		c := &f.Contexts[i]
		if c.Name == "" || seen[c.Name] {
			return nil, errs.Errorf(codes.InvalidArgument,
				"%s: contexts[%d] has an empty or duplicate name %q", path, i, c.Name)
		}
		seen[c.Name] = true
		if c.Credentials != "" && !filepath.IsAbs(c.Credentials) {
			// The file must mean the same in every working directory.
			c.Credentials = filepath.Join(filepath.Dir(path), c.Credentials)
		}
	}
	return f, nil
}

// NewFile returns an empty file that Save will write to path.
func NewFile(path string) *File { return &File{path: path} }

// Path returns the location of the file.
func (f *File) Path() string { return f.path }

// Save atomically writes the file with mode 0600. Credentials paths are written as
// LoadFile resolved them.
func (f *File) Save() error { return config.Save(f.path, f, 0o600) }

// Get returns the named context. An empty name selects the current context, or the
// only one.
func (f *File) Get(name string) (Context, error) {
	name = cmp.Or(name, f.CurrentContext)
	if name == "" && len(f.Contexts) == 1 {
		return f.Contexts[0], nil
	}
	for _, c := range f.Contexts {
		if c.Name == name {
			return c, nil
		}
	}
	if name == "" {
		return Context{}, errs.New(codes.NotFound, ReasonNoContext, "%s: no current context", f.path).
			WithHint("select one with: trivet context use NAME (available: %s)", f.joinedNames())
	}
	err := errs.New(codes.NotFound, ReasonNoContext, "%s has no context %q", f.path, name)
	if near := config.Closest(name, f.Names()); near != "" {
		return Context{}, err.WithHint("did you mean %q? available contexts: %s", near, f.joinedNames())
	}
	return Context{}, err.WithHint("available contexts: %s", f.joinedNames())
}

// Put adds c or replaces the context with the same name. If there is no current
// context, c becomes current.
func (f *File) Put(c Context) {
	f.CurrentContext = cmp.Or(f.CurrentContext, c.Name)
	for i := range f.Contexts {
		if f.Contexts[i].Name == c.Name {
			f.Contexts[i] = c
			return
		}
	}
	f.Contexts = append(f.Contexts, c)
}

// Use sets the current context, which may be [KubernetesContext] or [DevContext].
func (f *File) Use(name string) error {
	if _, err := f.Get(name); err != nil && name != KubernetesContext && name != DevContext {
		return err
	}
	f.CurrentContext = name
	return nil
}

// Names returns the context names in file order.
func (f *File) Names() []string {
	names := make([]string, len(f.Contexts))
	for i, c := range f.Contexts {
		names[i] = c.Name
	}
	return names
}

func (f *File) joinedNames() string {
	if len(f.Contexts) == 0 {
		return "none"
	}
	return strings.Join(f.Names(), ", ")
}

// DescribeCluster returns a name for the cluster, for messages and for [capture.Store.Cluster].
func (c Context) DescribeCluster() string {
	if c.Kubernetes != nil {
		return "Kubernetes context " + cmp.Or(c.Kubernetes.Context, c.Kubernetes.Server)
	}
	return "context " + c.Name
}
