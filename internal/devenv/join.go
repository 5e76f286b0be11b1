package devenv

import (
	"errors"
	"path/filepath"
	"time"

	"trivet/internal/launch"
	"trivet/internal/provision"
)

// AddServer adds a server that joins the cluster once it is started, as the
// last of Servers and Addresses. Without a token its bundle is made here. No
// other method may run meanwhile; Operators made before do not know it.
func (e *Env) AddServer(name, token string) (*launch.Process, error) {
	if token == "" {
		if _, err := provision.Init(provision.Options{
			Dir: e.Dir, Cluster: ClusterName, TTL: leafTTL, Servers: []string{name},
		}, time.Now()); err != nil {
			return nil, err
		}
	}
	ports, err := launch.FreeAddrs(2)
	if err != nil {
		return nil, err
	}
	cfg := e.serverConfig(name, ports[0], ports[1])
	cfg.Join, cfg.Token = e.Addresses, token
	p, err := launch.NewServer(e.exe, e.Dir, cfg)
	if err != nil {
		return nil, err
	}
	e.Servers, e.Addresses = append(e.Servers, p), append(e.Addresses, cfg.Advertise)
	return p, nil
}

// DropServer stops the last server and forgets it. No other method may run
// meanwhile.
func (e *Env) DropServer() error {
	last := len(e.Servers) - 1
	if last < 0 {
		return errors.New("there is no server")
	}
	err := e.Servers[last].Stop()
	e.Servers, e.Addresses = e.Servers[:last], e.Addresses[:last]
	return err
}

// DataDir is where the server of that name keeps its data.
func (e *Env) DataDir(name string) string { return filepath.Join(e.Dir, name) }
