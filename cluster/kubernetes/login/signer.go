package login

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	certificatesv1 "k8s.io/api/certificates/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/util/workqueue"
	"k8s.io/utils/lru"

	"trivet/cluster/audit"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
)

const (
	workers = 8
	// followerDelay is how long the other servers leave a request to the leader.
	followerDelay = 500 * time.Millisecond
	// retention is how long a user has to read the answer. A user has a fixed number of
	// names for its requests, so this also limits the rate at which it writes to etcd.
	retention   = 10 * time.Second
	taskTimeout = 10 * time.Second
	retryDelay  = time.Second
)

type request = certificatesv1.CertificateSigningRequest

// Config configures a Signer.
type Config struct {
	Client *kubeapi.Client
	// Cluster is the trust domain of the certificates.
	Cluster string
	// Check reports whether a user has an RBAC rule.
	Check func(context.Context, kubeapi.User, kube.Rule) (bool, error)
	// Issue signs a PEM CSR and returns the PEM chain.
	Issue    func(ctx context.Context, t pki.Template, csr []byte) ([]byte, error)
	Audit    *audit.Log
	IsLeader func() bool
	Logger   *slog.Logger
}

// A Signer answers login requests and then deletes them.
type Signer struct {
	cfg Config

	mu    sync.Mutex // serializes insertion into users
	users *lru.Cache // *rate.Limiter by user name
}

// A task answers or deletes a request. The queue holds at most one of each kind for each
// request in the API server.
type task struct {
	name   string
	uid    string
	delete bool
}

// New returns a Signer.
func New(cfg Config) *Signer { return &Signer{cfg: cfg, users: lru.New(maxUsers)} }

// Run serves requests until ctx is done.
func (s *Signer) Run(ctx context.Context) {
	queue := workqueue.NewTypedDelayingQueueWithConfig(workqueue.TypedDelayingQueueConfig[task]{})
	enqueue := func(obj any) {
		req, delay := obj.(*request), followerDelay
		if s.cfg.IsLeader() {
			delay = 0
		}
		queue.AddAfter(task{name: req.Name, uid: string(req.UID)}, delay)
		queue.AddAfter(task{name: req.Name, uid: string(req.UID), delete: true}, delay+retention)
	}
	store, informer := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: cache.NewListWatchFromClient(s.cfg.Client.REST(kubeapi.SigningRequests), kubeapi.SigningRequests.Resource, "",
			fields.OneTermEqualSelector("spec.signerName", kube.SignerName)),
		ObjectType: &request{}, Transform: trimRequest,
		Handler: cache.ResourceEventHandlerFuncs{AddFunc: enqueue, UpdateFunc: func(old, obj any) {
			if old.(*request).UID != obj.(*request).UID {
				enqueue(obj)
			}
		}},
	})
	var wg sync.WaitGroup
	defer wg.Wait()
	defer queue.ShutDown()
	for range workers {
		panics.Go(ctx, &wg, func(ctx context.Context) { s.work(ctx, queue, store) })
	}
	informer.RunWithContext(ctx)
}

// trimRequest bounds the memory that a request occupies, since its creator may be exempt
// from the chart's admission policy. The API server ignores the spec in updates.
func trimRequest(obj any) (_ any, err error) {
	defer panics.RecoverTo(&err)
	if req, ok := obj.(*request); ok {
		const maxRoles, maxCSR = 100, 4 << 10
		roles, csr := req.Annotations[kube.RolesAnnotation], req.Spec.Request
		req.ObjectMeta = metav1.ObjectMeta{
			Name: req.Name, UID: req.UID, ResourceVersion: req.ResourceVersion,
			Annotations: map[string]string{kube.RolesAnnotation: strings.Clone(roles[:min(len(roles), maxRoles)])},
		}
		req.Spec.Request = slices.Clone(csr[:min(len(csr), maxCSR)])
	}
	return obj, nil
}

func (s *Signer) work(ctx context.Context, queue workqueue.TypedDelayingInterface[task], store cache.Store) {
	for {
		t, stopped := queue.Get()
		if stopped || ctx.Err() != nil {
			return
		}
		if err := s.runTask(ctx, t, store); err != nil && !apierrors.IsNotFound(err) {
			if !apierrors.IsConflict(err) && ctx.Err() == nil {
				s.cfg.Logger.Warn("failed to process login request", "request", t.name, "err", err)
			}
			queue.AddAfter(t, retryDelay)
		}
		queue.Done(t)
	}
}

func (s *Signer) runTask(ctx context.Context, t task, store cache.Store) (err error) {
	defer panics.RecoverTo(&err)
	obj, _, err := store.GetByKey(t.name)
	req, ok := obj.(*request)
	if !ok || string(req.UID) != t.uid {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, taskTimeout)
	defer cancel()
	r := kubeapi.SigningRequests
	switch {
	case t.delete:
		options := metav1.NewPreconditionDeleteOptions(t.uid)
		err := s.cfg.Client.REST(r).Delete().Resource(r.Resource).Name(t.name).Body(options).Do(ctx).Error()
		return kubeapi.Explain(err, kube.Rule{Verb: "delete", Group: r.Group, Resource: r.Resource})
	case len(req.Status.Certificate) > 0,
		hasCondition(req, certificatesv1.CertificateDenied),
		hasCondition(req, certificatesv1.CertificateFailed):
		return nil
	}
	return s.answer(ctx, req.DeepCopy())
}

// answer writes a certificate or a refusal to req.
func (s *Signer) answer(ctx context.Context, req *request) error {
	chain, err := s.issue(ctx, req)
	if errs.Code(err) == codes.Unavailable {
		return err // another server may be able to sign
	}
	if err != nil {
		refusal := errs.From(err)
		// Failed, unlike Denied, is valid after an approval.
		addCondition(req, certificatesv1.CertificateFailed, refusal.Reason, strings.TrimSuffix(refusal.Message+"; "+refusal.Hint, "; "))
		return s.cfg.Client.Update(ctx, kubeapi.SigningRequests, "", req.Name, req, "status")
	}
	if !hasCondition(req, certificatesv1.CertificateApproved) {
		addCondition(req, certificatesv1.CertificateApproved, "Authenticated", "Approved by trivet")
		if err := s.cfg.Client.Update(ctx, kubeapi.SigningRequests, "", req.Name, req, "approval"); err != nil {
			return err
		}
	}
	req.Status.Certificate = chain
	return s.cfg.Client.Update(ctx, kubeapi.SigningRequests, "", req.Name, req, "status")
}

func hasCondition(req *request, kind certificatesv1.RequestConditionType) bool {
	return slices.ContainsFunc(req.Status.Conditions, func(c certificatesv1.CertificateSigningRequestCondition) bool {
		return c.Type == kind
	})
}

func addCondition(req *request, kind certificatesv1.RequestConditionType, reason, message string) {
	req.Status.Conditions = append(req.Status.Conditions, certificatesv1.CertificateSigningRequestCondition{
		Type: kind, Status: corev1.ConditionTrue, Reason: reason, Message: message,
	})
}
