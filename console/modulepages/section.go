package modulepages

import (
	"embed"
	"html/template"
	"net/http"
	"path"
	"time"

	"trivet/client"
	"trivet/client/modview"
	"trivet/console"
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
	versions, profiles, hints := new(versionCache), new(profileCache), new(hintCache)
	tails := &tailSet{hints: hints}
	sql := hints.newSnapshotPage("/sql", "SQL", "sql.html", hints.loadSQL)
	sql.Nav = console.Nav{Group: console.Observe, Key: "s"}
	status := hints.newSnapshotPage("/modules/{name}/counters", "Counters", "counters.html", loadCounters)
	status.Roles = changeRoles // it both lists modules and reads from nodes
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"tone":         func(state string) string { return tones[state] },
			"suggest":      hints.suggest,
			"tabs":         hints.chooseTabs,
			"examples":     func(module string) []example { return examples[module] },
			"base":         path.Base,
			"defaultSince": func() string { return defaultSince },
		},
		Pages: []console.Page{
			{
				Path: "/modules", Title: "Modules", Template: "modules.html", Nav: console.Nav{Group: console.Observe, Key: "m"},
				Roles: listRoles, Refresh: 2 * time.Second, Load: loadModules,
			},
			{Path: "/modules/{name}", Title: "Module", Template: "rollout.html", Roles: listRoles, Load: versions.loadRollout},
			{Path: "/modules/{name}/rows", Title: "Live rows", Template: "rows.html", Load: hints.withNames(tails.loadRows)},
			hints.newSnapshotPage("/modules/{name}/histograms", "Histograms", "histograms.html", loadHistograms),
			hints.newSnapshotPage("/modules/{name}/profile", "Profile", "profile.html", profiles.loadProfile),
			hints.newSnapshotPage("/modules/{name}/chart", "Chart", "timeline.html", loadTimeline),
			hints.newSnapshotPage("/workloads/{namespace}/{name}/profile", "Profile", "workload-profile.html", profiles.loadWorkloadProfile),
			status, sql,
		},
		Actions: []console.Action{
			{Path: "/modules/{name}/{action}", Roles: changeRoles, Do: changeModule},
			{Path: "/builtins/{name}/deploy", Roles: changeRoles, Timeout: time.Minute, Do: deployBuiltin},
		},
		Downloads: []console.Download{
			{Path: "/sql/result", Timeout: modview.ScanTimeout, Load: withRowAccess(downloadResult)},
			{Path: "/profiles/{id}/files/{format}", Load: profiles.download},
		},
		Frames: map[string]http.Handler{"/profiles/{id}/{view}": profiles},
		Close:  tails.close,
	}
}

func (c *hintCache) newSnapshotPage(pattern, title, file string, load func(*console.Request) (any, error)) console.Page {
	return console.Page{Path: pattern, Title: title, Template: file, Refresh: console.NoRefresh, Timeout: modview.ScanTimeout, Load: c.withNames(load)}
}

// withNames is like withRowAccess, for a page whose fields suggest names.
func (c *hintCache) withNames(load func(*console.Request) (any, error)) func(*console.Request) (any, error) {
	return func(r *console.Request) (any, error) {
		c.updateNames(r)
		return withRowAccess(func(r *console.Request) (any, error) {
			c.learnTables(r)
			return load(r)
		})(r)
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
