package console

import (
	"context"
	"fmt"
	"html/template"
	"io/fs"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeaccess"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A Section is a group of related pages. Its functions are called concurrently.
type Section struct {
	// Files holds templates (*.html), and styles (*.css) and JavaScript modules (*.js)
	// that every page loads, in any directory. Files are known by their base names.
	Files fs.FS
	// Funcs adds to the shared template functions.
	Funcs     template.FuncMap
	Pages     []Page
	Actions   []Action
	Downloads []Download
	// Frames serves documents that pages embed, by path pattern. They require the session
	// but no role, and may replace the content security policy.
	Frames map[string]http.Handler
	// Close, if set, is called when the server has stopped.
	Close func()
}

// NoRefresh is the refresh interval of a page that is loaded only on request.
const NoRefresh time.Duration = -1

// A Page is a view that keeps itself up to date.
type Page struct {
	// Path is an [http.ServeMux] pattern without a method, such as "/nodes/{name}".
	Path string
	// Title names the page in the navigation and the browser's tab.
	Title string
	// Template is the base name of a file of the section.
	Template string
	// Nav, if set, lists the page in the navigation.
	Nav Nav
	// Roles lists the roles that can use the page. Nil means all. It only shapes the
	// interface: the cluster authorizes every call.
	Roles []client.Role
	// Refresh is the pause between updates. The default is one second.
	Refresh time.Duration
	// Timeout bounds Load. The default is [client.DefaultCallTimeout].
	Timeout time.Duration
	// Load returns the template's data. An error replaces the page, except that a
	// refresh that fails for a transient reason leaves the old content, marked stale.
	Load func(*Request) (any, error)
}

// Nav places a page in the navigation.
type Nav struct {
	Key string // the letter that opens the page after "g"
	// For, if set, reports whether the page is of use to a user who has one of its roles.
	For func(*Request) bool
}

// An Action handles a POST form. Its fields have the same meaning as in a [Page].
type Action struct {
	Path    string
	Roles   []client.Role
	Timeout time.Duration
	// Do receives a request whose form is parsed. An error is shown with its hint.
	Do func(*Request) (Result, error)
}

// A Result describes an action that succeeded.
type Result struct {
	// Message is shown briefly.
	Message string `json:"message,omitempty"`
	// Location, built with [Request.Link], is the next page. The default is the current one.
	Location string `json:"location,omitempty"`
}

// A Download serves a file. Its fields have the same meaning as in a [Page].
type Download struct {
	Path    string
	Timeout time.Duration
	Load    func(*Request) (File, error)
}

// A File is sent as an attachment, so the browser never interprets it.
type File struct {
	Name    string
	Content []byte
}

// A Request is a request from a browser that has logged in.
type Request struct {
	*http.Request
	// Pool calls the cluster as Identity. It stays open until after [Section.Close].
	Pool     *client.Pool
	Identity pki.ID
	// Kubernetes calls the API server as the user. It is nil outside Kubernetes.
	Kubernetes *kubeaccess.Cluster
	// Title and Refresh start with the page's values. Load may change them.
	Title   string
	Refresh time.Duration
	// Data is the result of Load.
	Data any

	server *Server
	// stale has the arguments of NoteStale, and taken the parameters that TakeParam has removed.
	stale []string
	taken []any
}

// PoolWith returns a pool with the first of roles that the user has, because a certificate has
// one role and a Kubernetes user can have several. Outside Kubernetes, it returns r.Pool. The
// caller must not close the pool.
func (r *Request) PoolWith(roles ...client.Role) (*client.Pool, error) {
	if r.Kubernetes == nil || r.Can(roles[0]) {
		return r.Pool, nil
	}
	return r.server.cfg.Login(r.Context(), roles)
}

// RowPool returns the pool that may read the most rows of modules. A client reads the rows of the
// namespaces in which it has the verb observe.
func (r *Request) RowPool() (*client.Pool, error) {
	if r.Kubernetes == nil && r.Can(client.RoleViewer) {
		return nil, r.requireRole(cli.RowRoles)
	}
	return r.PoolWith(cli.RowRoles...)
}

// CanObserve reports whether the user may read any rows or profiles, or that is unknown. It asks
// the cluster only once, because a denial is audited.
func (r *Request) CanObserve() bool {
	r.server.observeOnce.Do(func() {
		pool, err := r.RowPool()
		if err == nil {
			ctx, cancel := context.WithTimeout(r.Context(), client.DefaultCallTimeout)
			defer cancel()
			_, err = operatorsvc.NewOperatorClient(pool).ListNodes(ctx, &operatorv1.ListNodesRequest{Rows: new(operatorv1.RowSelection)})
		}
		r.server.canObserve = errs.Code(err) != codes.PermissionDenied
	})
	return r.server.canObserve
}

// CanIntercept reports whether the user has a role that may intercept and catch. On Kubernetes, all do.
func (r *Request) CanIntercept() bool {
	return r.Kubernetes != nil || r.Can(client.RoleOperator, client.RoleClient)
}

// Command returns a trivet command for the user's shell that selects the console's cluster.
func (r *Request) Command(args ...string) string {
	return "trivet " + strings.Join(render.Map(slices.Concat(args, r.server.cfg.ClusterArgs), errs.ShellQuote), " ")
}

// IsOutage reports whether no server is ready, so that a page shows at most the last known state.
func (r *Request) IsOutage() bool { return r.Pool != nil && !r.Pool.IsServing() }

// NoteStale adds reasons to the notice which says that the page's facts may not be current.
func (r *Request) NoteStale(reasons ...string) {
	for _, reason := range reasons {
		if !slices.Contains(r.stale, reason) {
			r.stale = append(r.stale, reason)
		}
	}
}

// Can reports whether the user has one of roles, or roles is empty.
func (r *Request) Can(roles ...client.Role) bool {
	return len(roles) == 0 || slices.Contains(roles, client.Role(r.Identity.Role))
}

// requireRole returns an error unless the user has one of roles.
func (r *Request) requireRole(roles []client.Role) error {
	if r.Can(roles...) {
		return nil
	}
	names := render.Map(roles, func(role client.Role) string { return string(role) })
	return errs.New(codes.PermissionDenied, "ROLE_NOT_ALLOWED",
		"this requires the %s role, and you have the %s role", strings.Join(names, " or "), r.Identity.Role).
		WithHint("ask an administrator for the role or select another context, then start trivet ui again")
}

// IsRefresh reports whether the browser already shows the page.
func (r *Request) IsRefresh() bool { return r.Header.Get("Trivet-Refresh") != "" }

// Param returns a query parameter, or "" if it is absent.
func (r *Request) Param(name string) string { return r.URL.Query().Get(name) }

// Pin sets a query parameter in the page's address, so that a refresh, a reload and the
// browser's history show the same thing again.
func (r *Request) Pin(name, value string) {
	u := *r.URL
	_, u.RawQuery, _ = strings.Cut(r.With(name, value), "?")
	r.URL = &u
}

// TakeParam returns a query parameter that lasts only while the page stays open. Refreshes
// have it, but links and the browser's history do not.
func (r *Request) TakeParam(name string) string {
	value := r.Param(name)
	r.taken = append(r.taken, name, value)
	if value != "" {
		r.Pin(name, "")
	}
	return value
}

// Link returns the URL of the page with the given path segments, which it escapes.
// Templates call it as "url".
func (r *Request) Link(segments ...any) string { return r.server.link(segments...) }

// With returns the current URL with query parameters replaced. Its arguments alternate
// between names and values. An empty value removes the parameter.
func (r *Request) With(pairs ...any) string {
	u, query := *r.URL, r.URL.Query()
	for pair := range slices.Chunk(pairs, 2) {
		if name, value := fmt.Sprint(pair[0]), fmt.Sprint(pair[1]); value == "" {
			query.Del(name)
		} else {
			query.Set(name, value)
		}
	}
	u.RawQuery = query.Encode()
	return u.RequestURI()
}

// NotFoundf returns the error for a page about an object that does not exist.
func NotFoundf(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.NotFound, format, args...)
}
