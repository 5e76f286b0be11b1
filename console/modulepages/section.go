package modulepages

import (
	"embed"
	"html/template"
	"net/http"
	"path"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/console"
	"trivet/console/modview"
	"trivet/internal/errs"
)

//go:embed files
var files embed.FS

// The roles that may list modules and change them.
var (
	listRoles   = []client.Role{client.RoleOperator, client.RoleViewer}
	changeRoles = []client.Role{client.RoleOperator}
)

// tones maps the states of modules, rollouts, waves and nodes to style classes.
var tones = map[string]string{
	"deployed": "ok", "done": "ok", modview.Running: "ok", updated: "ok",
	"deploying": "info", "preflight": "info", "updating": "info", "baking": "info",
	modview.Pending: "info", modview.Starting: "info", modview.Stopping: "info",
	"paused": "warn", "aborted": "warn", modview.Absent: "warn",
	"rolled back": "bad", modview.Failed: "bad",
}

// New returns the module pages.
func New() console.Section {
	versions, tails, profiles := new(versionCache), new(tailSet), new(profileCache)
	sql := newSnapshotPage("/sql", "SQL", "sql.html", loadSQL)
	sql.Nav = console.Nav{Group: "Observe", Key: "s"}
	status := newSnapshotPage("/modules/{name}/counters", "Counters", "counters.html", loadCounters)
	status.Roles = changeRoles // it both lists modules and reads from nodes
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"tone":         func(state string) string { return tones[state] },
			"base":         path.Base,
			"defaultSince": func() string { return defaultSince },
		},
		Pages: []console.Page{
			{
				Path: "/modules", Title: "Modules", Template: "modules.html", Nav: console.Nav{Group: "Observe", Key: "m"},
				Roles: listRoles, Refresh: 2 * time.Second, Load: loadModules,
			},
			{Path: "/modules/{name}", Title: "Module", Template: "rollout.html", Roles: listRoles, Load: versions.loadRollout},
			{Path: "/modules/{name}/rows", Title: "Live rows", Template: "rows.html", Load: withRowAccess(tails.loadRows)},
			newSnapshotPage("/modules/{name}/histograms", "Histograms", "histograms.html", loadHistograms),
			newSnapshotPage("/modules/{name}/profile", "Profile", "profile.html", profiles.loadProfile),
			status, sql,
		},
		Actions: []console.Action{{Path: "/modules/{name}/{action}", Roles: changeRoles, Do: changeModule}},
		Downloads: []console.Download{
			{Path: "/sql/result", Timeout: modview.ScanTimeout, Load: withRowAccess(downloadResult)},
			{Path: "/profiles/{id}/files/{format}", Load: profiles.download},
		},
		Frames: map[string]http.Handler{"/profiles/{id}/{view}": profiles},
		Close:  tails.close,
	}
}

func newSnapshotPage(pattern, title, file string, load func(*console.Request) (any, error)) console.Page {
	return console.Page{Path: pattern, Title: title, Template: file, Refresh: console.NoRefresh, Timeout: modview.ScanTimeout, Load: withRowAccess(load)}
}

// withRowAccess calls load with a pool that may read rows. The main role does not decide
// that, because a Kubernetes user can have the debug role too.
func withRowAccess[T any](load func(*console.Request) (T, error)) func(*console.Request) (T, error) {
	return func(r *console.Request) (none T, err error) {
		if r.Can(client.RoleOperator, client.RoleDebug) {
			return load(r)
		}
		pool, err := r.DebugPool()
		if err != nil {
			return none, err
		}
		if pool == r.Pool && !r.Can(client.RoleClient) {
			return none, errs.New(codes.PermissionDenied, "ROLE_NOT_ALLOWED", "reading rows requires the operator or debug role, or the client role with the verb observe, and you have the %s role", r.Identity.Role).
				WithHint("ask an administrator for one of them")
		}
		r.Pool = pool
		return load(r)
	}
}
