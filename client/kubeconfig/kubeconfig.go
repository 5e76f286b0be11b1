// Package kubeconfig lets [trivet/client.LoadContext] select a cluster from a kubeconfig, or
// from the ServiceAccount of the calling pod. Import it for its side effect:
//
//	import _ "trivet/client/kubeconfig"
//
// It is separate from package client because it links the Kubernetes client libraries.
package kubeconfig

import (
	"context"

	"trivet/internal/kube/kubeaccess"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/rpc/dialer"
)

func init() { kubelogin.Load = load }

func load(opts kubelogin.Options) (kubelogin.Cluster, kubelogin.Entry, error) {
	c, err := kubeaccess.Load(opts)
	if err != nil {
		return nil, kubelogin.Entry{}, err
	}
	return cluster{c}, c.Entry, nil
}

// These types return the interfaces of kubelogin where kubeaccess returns its own types.
type (
	cluster struct{ *kubeaccess.Cluster }
	login   struct{ *kubeaccess.Login }
)

func (c cluster) Login(ctx context.Context, req kubelogin.Request) (kubelogin.Login, error) {
	l, err := c.Cluster.Login(ctx, req)
	if err != nil {
		return nil, err
	}
	return login{l}, nil
}

func (c cluster) Connect(ctx context.Context, req kubelogin.Request, other dialer.Dialer, n int) (kubelogin.Dialer, error) {
	d, err := c.Cluster.Connect(ctx, req, other, n)
	if err != nil {
		return nil, err
	}
	return d, nil
}

func (l login) NewDialer(other dialer.Dialer) kubelogin.Dialer { return l.Login.NewDialer(other) }
