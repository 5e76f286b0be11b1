// Package kubeapi is trivet's client of the Kubernetes API.
//
// It uses client-go's REST client with a scheme of its own. The generated clientset
// would link every API group into the binary and register them at each start.
package kubeapi

import (
	"context"
	"fmt"
	"net/http"
	"path"

	appsv1 "k8s.io/api/apps/v1"
	authenticationv1 "k8s.io/api/authentication/v1"
	authorizationv1 "k8s.io/api/authorization/v1"
	batchv1 "k8s.io/api/batch/v1"
	certificatesv1 "k8s.io/api/certificates/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"

	"trivet/internal/kube"
)

// A Resource is a collection of API objects.
type Resource = schema.GroupVersionResource

// The resources that trivet uses.
var (
	ConfigMaps           = corev1.SchemeGroupVersion.WithResource("configmaps")
	Nodes                = corev1.SchemeGroupVersion.WithResource("nodes")
	Pods                 = corev1.SchemeGroupVersion.WithResource("pods")
	Secrets              = corev1.SchemeGroupVersion.WithResource("secrets")
	Services             = corev1.SchemeGroupVersion.WithResource("services")
	ClusterRoles         = rbacv1.SchemeGroupVersion.WithResource("clusterroles")
	SigningRequests      = certificatesv1.SchemeGroupVersion.WithResource("certificatesigningrequests")
	SubjectAccessReviews = authorizationv1.SchemeGroupVersion.WithResource("subjectaccessreviews")
	TokenReviews         = authenticationv1.SchemeGroupVersion.WithResource("tokenreviews")
)

// A Client sends requests to one API server. It is safe for concurrent use.
type Client struct {
	config *rest.Config
	http   *http.Client
	groups map[schema.GroupVersion]*rest.RESTClient
}

// NewClient returns a Client. It does not contact the API server.
func NewClient(config *rest.Config) (*Client, error) {
	scheme := runtime.NewScheme()
	groups := runtime.NewSchemeBuilder(
		appsv1.AddToScheme, authenticationv1.AddToScheme, authorizationv1.AddToScheme,
		batchv1.AddToScheme, certificatesv1.AddToScheme, corev1.AddToScheme,
		discoveryv1.AddToScheme, networkingv1.AddToScheme, rbacv1.AddToScheme,
	)
	if err := groups.AddToScheme(scheme); err != nil {
		return nil, err
	}
	config = rest.CopyConfig(config)
	config.UserAgent = "trivet"
	// The API server's priority and fairness replaces the default of five requests a second.
	config.QPS = -1
	httpClient, err := rest.HTTPClientFor(config)
	if err != nil {
		return nil, fmt.Errorf("configure Kubernetes client: %w", err)
	}
	c := &Client{config: config, http: httpClient, groups: map[schema.GroupVersion]*rest.RESTClient{}}
	codecs := serializer.NewCodecFactory(scheme).WithoutConversion()
	for _, gv := range scheme.PrioritizedVersionsAllGroups() {
		cfg := rest.CopyConfig(config)
		cfg.GroupVersion, cfg.APIPath, cfg.NegotiatedSerializer = &gv, "/apis", codecs
		cfg.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
		if gv.Group == corev1.GroupName {
			cfg.APIPath = "/api"
		}
		c.groups[gv], err = rest.RESTClientForConfigAndClient(cfg, httpClient)
		if err != nil {
			return nil, fmt.Errorf("configure Kubernetes client: %w", err)
		}
	}
	return c, nil
}

// InCluster returns a Client that uses the ServiceAccount of the calling pod.
func InCluster() (*Client, error) {
	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, err
	}
	return NewClient(config)
}

// Config returns a copy of the client's configuration.
func (c *Client) Config() *rest.Config { return rest.CopyConfig(c.config) }

// HTTP returns the authenticated HTTP client.
func (c *Client) HTTP() *http.Client { return c.http }

// REST returns the client for the API group of r, or nil if trivet has no types for it.
func (c *Client) REST(r Resource) *rest.RESTClient { return c.groups[r.GroupVersion()] }

// Get reads an object into obj. namespace is empty for cluster-scoped resources. Like
// Create and Update, it returns the errors of [Explain].
func (c *Client) Get(ctx context.Context, r Resource, namespace, name string, obj runtime.Object) error {
	err := c.request(http.MethodGet, r, namespace).Name(name).Do(ctx).Into(obj)
	return Explain(err, newRule("get", r, namespace, name))
}

// Create creates obj and overwrites it with the response.
func (c *Client) Create(ctx context.Context, r Resource, namespace string, obj runtime.Object) error {
	err := c.request(http.MethodPost, r, namespace).Body(obj).Do(ctx).Into(obj)
	return Explain(err, newRule("create", r, namespace, ""))
}

// Update replaces an object or its subresource, and overwrites obj with the response.
func (c *Client) Update(ctx context.Context, r Resource, namespace, name string, obj runtime.Object, subresource ...string) error {
	err := c.request(http.MethodPut, r, namespace).Name(name).SubResource(subresource...).Body(obj).Do(ctx).Into(obj)
	r.Resource = path.Join(r.Resource, path.Join(subresource...))
	return Explain(err, newRule("update", r, namespace, name))
}

func newRule(verb string, r Resource, namespace, name string) kube.Rule {
	return kube.Rule{Verb: verb, Group: r.Group, Resource: r.Resource, Namespace: namespace, Name: name}
}

func (c *Client) request(method string, r Resource, namespace string) *rest.Request {
	return c.REST(r).Verb(method).NamespaceIfScoped(namespace, namespace != "").Resource(r.Resource)
}
