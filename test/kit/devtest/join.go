//go:build linux

package devtest

import (
	"errors"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
)

// AddServer appends a server to Servers that joins the cluster once the caller
// starts it. If token is empty, AddServer issues the server's credentials itself.
// Existing [Operators] do not include the new server.
//
// AddServer must not be called concurrently with other uses of e.
func AddServer(e *devenv.Env, name, token string) (*launch.Process, error) {
	if token == "" {
		if _, err := e.Issue(provision.ServersDir, name); err != nil {
			return nil, err
		}
	}
	s, err := e.NewServer(name)
	if err != nil {
		return nil, err
	}
	s.Config.Join, s.Config.Token = e.Addresses, token
	if err := s.Save(); err != nil {
		return nil, err
	}
	e.Servers, e.Addresses = append(e.Servers, s.Process), append(e.Addresses, s.Config.Advertise)
	return s.Process, nil
}

// DropServer stops the last server and removes it from Servers. It must not be
// called concurrently with other uses of e.
func DropServer(e *devenv.Env) error {
	last := len(e.Servers) - 1
	if last < 0 {
		return errors.New("no server to drop")
	}
	err := e.Servers[last].Stop()
	e.Servers, e.Addresses = e.Servers[:last], e.Addresses[:last]
	return err
}

// AddClient issues credentials for another developer and adds a CLI context of that name.
func AddClient(e *devenv.Env, name string) error {
	dir, err := e.Issue(provision.ClientsDir, name)
	if err != nil {
		return err
	}
	return AddContext(e, name, dir)
}

// AddContext adds a CLI context that uses the given credentials directory.
func AddContext(e *devenv.Env, name, credentials string) error {
	file, err := client.LoadFile(e.ContextFile)
	if err != nil {
		return err
	}
	file.Put(client.Context{Name: name, Servers: e.Addresses, Credentials: credentials, Namespace: devenv.SampleNamespace})
	return file.Save()
}
