package modulepages

import (
	"embed"
	"html/template"
	"net/http"
	"time"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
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
	modview.Pending: "info", modview.Starting: "info", modview.Stopping: "info", modview.Asked: "info",
	"paused": "warn", "aborted": "warn", modview.Absent: "warn",
	"rolled back": "bad", modview.Failed: "bad",
}

// New returns the module pages.
func New() console.Section {
	profiles, hints, watches := new(profilePage), new(hintCache), newWatcher()
	sql := &sqlPage{hints: hints}
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"tone":     func(state string) string { return tones[state] },
			"suggest":  hints.suggest,
			"examples": func(module string) []example { return examples[module] },
		},
		Pages: []console.Page{
			{
				Path: "/sql", Title: "SQL", Template: "sql.html", Nav: console.Nav{Key: "s", For: (*console.Request).CanObserve},
				Refresh: console.NoRefresh, Timeout: modview.ScanTimeout, Load: withRowAccess(sql.load),
			},
			{
				Path: "/modules", Title: "Modules", Template: "modules.html", Nav: console.Nav{Key: "m"},
				Roles: listRoles, Refresh: 2 * time.Second, Load: loadModules,
			},
			{Path: "/modules/{name}", Title: "Module", Template: "rollout.html", Roles: listRoles, Load: loadRollout},
			{
				Path: "/workloads/{namespace}/{name}/profile", Title: "Profile", Template: "workload-profile.html",
				Refresh: console.NoRefresh, Timeout: modview.ScanTimeout, Load: withRowAccess(profiles.load),
			},
			{
				Path: "/workloads/{namespace}/{name}/watch", Title: "Watch", Template: "workload-watch.html",
				Load: withRowAccess(watches.load),
			},
		},
		Actions: []console.Action{
			{Path: "/modules/{name}/{action}", Roles: changeRoles, Do: changeModule},
			{Path: "/watches/{id}/stop", Do: watches.stop},
			{Path: "/builtins/{name}/deploy", Roles: changeRoles, Timeout: time.Minute, Do: deployBuiltin},
		},
		Downloads: []console.Download{
			{Path: "/sql/result", Load: withRowAccess(sql.download)},
			{Path: "/profiles/{id}/files/{format}", Load: profiles.download},
		},
		Frames: map[string]http.Handler{"/profiles/{id}/{view}": profiles},
		Close:  watches.close,
	}
}

// withRowAccess calls load with a pool that may read rows.
func withRowAccess[T any](load func(*console.Request) (T, error)) func(*console.Request) (T, error) {
	return func(r *console.Request) (none T, err error) {
		r.Pool, err = r.RowPool()
		if err != nil {
			return none, err
		}
		return load(r)
	}
}
