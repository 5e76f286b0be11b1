package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"trivet/client"
	"trivet/internal/devdir"
	"trivet/internal/errs"
)

// readOnlyCommands has the last words of the commands that change nothing in a cluster.
var readOnlyCommands = strings.Fields("actors doctor get inspect list logs pprof profile show sql status top version watch")

// DevDir returns the directory of the running "trivet dev" that the command uses, or "" if it uses none.
func (a *App) DevDir() string {
	c, err := a.Context()
	if err != nil {
		return ""
	}
	for _, dir := range a.RunningDevDirs() {
		if strings.HasPrefix(c.Credentials, dir+string(filepath.Separator)) {
			return dir
		}
	}
	return ""
}

// RunningDevDirs returns the directories of the running clusters of "trivet dev" that the command could use, the likeliest first.
func (a *App) RunningDevDirs() []string {
	return slices.DeleteFunc([]string{a.configuredDir(), devdir.Default(a.Getenv)}, func(dir string) bool { return !devdir.IsRunning(dir) })
}

// configuredDir returns the absolute directory of $TRIVET_CONFIG, or "".
func (a *App) configuredDir() string {
	config := a.Getenv("TRIVET_CONFIG")
	dir, err := filepath.Abs(filepath.Dir(config))
	if config == "" || err != nil {
		return ""
	}
	return dir
}

// DevProxy returns the URL at which "trivet dev" without root proxies a port of localhost, or "".
func (a *App) DevProxy(port int) string {
	var proxies map[int]string
	if dir := a.DevDir(); dir != "" {
		data, _ := os.ReadFile(filepath.Join(dir, devdir.ProxiesFile)) // missing while the cluster starts
		_ = json.Unmarshal(data, &proxies)
	}
	return proxies[port]
}

// suggestDev adds a hint to err if the command has found no server because the development cluster that
// $TRIVET_CONFIG selects has stopped.
func (a *App) suggestDev(err error) error {
	if errs.Reason(err) == client.ReasonNoContext && a.Getenv("SUDO_USER") != "" {
		return errs.From(err).WithHint("run this command without sudo; of a local cluster, only trivet dev and your own modules need root")
	}
	if errs.Reason(err) != client.ReasonNoServer || len(a.ClusterArgs()) > 0 {
		return err
	}
	if dir := a.configuredDir(); !devdir.Exists(dir) || devdir.IsRunning(dir) {
		return err
	}
	e := errs.From(err).WithHint("'trivet dev' is no longer running; start it again, or unset TRIVET_CONFIG to use another cluster")
	e.Message = err.Error()
	return e
}
