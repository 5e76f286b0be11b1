package client

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubelogin"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// findDeclared returns the specification of a container that has not been created, or nil
// if the pod's node can describe the container.
func (p *Pod) findDeclared(container string) (*carrierv1.DeclaredContainer, error) {
	grants, name := p.currentGrants(), p.selectContainer(container).GetName()
	var names []string
	for _, c := range grants.GetDeclared() {
		if c.GetName() == name {
			return c, nil
		}
		names = append(names, c.GetName())
	}
	if grants.GetSubstituteWorkload() != "" {
		return nil, errs.Errorf(codes.NotFound, "workload %s has no container %.64q, only %s",
			p.opts.Workload, name, strings.Join(names, ", "))
	}
	return nil, nil
}

// A resolver builds an environment or volumes from a specification, as the kubelet would.
type resolver struct {
	// read returns the keys of a ConfigMap or a Secret, and is called once for each.
	read    func(kubelogin.DataKind, string) (kubelogin.Data, error)
	objects map[string]dataObject // by KIND/NAME
	// forbidden has the objects that the user may not read, as KIND/NAME.
	forbidden []string
}

type dataObject struct {
	data kubelogin.Data
	err  error
}

func (p *Pod) newResolver(ctx context.Context) *resolver {
	return &resolver{objects: map[string]dataObject{}, read: func(kind kubelogin.DataKind, name string) (kubelogin.Data, error) {
		if p.pool.kubernetes == nil {
			return kubelogin.Data{}, errors.New("this context has no kubeconfig")
		}
		return p.pool.kubernetes.ReadData(ctx, kind, p.opts.Namespace, name)
	}}
}

// resolve adds variables or files to s.
func (r *resolver) resolve(s *scope, entries []*carrierv1.DeclaredVariable) {
	for _, v := range entries {
		switch source := v.GetSource().(type) {
		case *carrierv1.DeclaredVariable_Value:
			s.setExpanded(v.GetName(), source.Value)
		case *carrierv1.DeclaredVariable_ConfigMap:
			r.resolveKeys(s, v, kubelogin.ConfigMap, source.ConfigMap)
		case *carrierv1.DeclaredVariable_Secret:
			r.resolveKeys(s, v, kubelogin.Secret, source.Secret)
		default:
			s.setUnknown(v.GetName(), v.GetField())
		}
	}
}

// resolveKeys adds one key of an object to s, or all of them.
func (r *resolver) resolveKeys(s *scope, v *carrierv1.DeclaredVariable, kind kubelogin.DataKind, name string) {
	ref, o := r.readOnce(kind, name)
	data := o.data.Values
	if s.isVolume {
		data = map[string]string{}
		maps.Copy(data, o.data.Values)
		maps.Copy(data, o.data.Binary)
	}
	value, found := data[v.GetKey()]
	absent := errors.Is(o.err, kubelogin.ErrNotFound) || (o.err == nil && !found)
	switch {
	case o.err == nil && v.GetKey() == "":
		for key, value := range data {
			s.set(v.GetName()+key, value)
		}
	case found:
		s.set(v.GetName(), value)
	case absent && v.GetOptional():
	case v.GetKey() == "":
		s.gaps = append(s.gaps, gap{v.GetName(), fmt.Sprintf("the keys of %s (%s)", ref, explainUnread(o.err))})
	default:
		s.setUnknown(v.GetName(), ref+": "+explainUnread(o.err))
	}
}

// readOnce returns a ConfigMap or a Secret, and its name as KIND/NAME. It remembers errors too.
func (r *resolver) readOnce(kind kubelogin.DataKind, name string) (ref string, o dataObject) {
	ref = string(kind) + "/" + name
	o, known := r.objects[ref]
	if known {
		return ref, o
	}
	o.data, o.err = r.read(kind, name)
	r.objects[ref] = o
	if errs.Reason(o.err) == kube.ReasonForbidden {
		r.forbidden = append(r.forbidden, ref)
	}
	return ref, o
}

func explainUnread(err error) string {
	switch {
	case err == nil:
		return "no such key"
	case errs.Reason(err) == kube.ReasonForbidden:
		return "you may not get it"
	case errors.Is(err, kubelogin.ErrNotFound):
		return "not found"
	}
	return errs.From(err).Message
}

// resolveEnvironment returns the variables of c, and describes the missing ones.
func (r *resolver) resolveEnvironment(
	c *carrierv1.DeclaredContainer, common *carrierv1.DeclaredEnvironment,
) (env map[string]string, missing []string) {
	s := newScope(common)
	// The kubelet looks at the Services last, so everything else replaces their variables.
	maps.Copy(s.values, common.GetServiceVariables())
	if common.GetServicesOmitted() {
		s.gaps = append(s.gaps, gap{description: "those of some Services (too many)"})
	}
	r.resolve(s, c.GetVariables())
	return s.values, s.listMissing()
}

// resolveContainer returns the variables of c, and a warning about those that it lacks.
func (p *Pod) resolveContainer(ctx context.Context, c *carrierv1.DeclaredContainer) (map[string]string, error) {
	r := p.newResolver(ctx)
	env, missing := r.resolveEnvironment(c, p.currentGrants().GetDeclaredEnvironment())
	text := fmt.Sprintf("container %s has not been created, so its environment lacks the variables of its image", c.GetName())
	if p.SubstituteWorkload() != "" {
		text += " and of admission webhooks"
	}
	if len(missing) > 0 {
		text += ", and " + strings.Join(missing, ", ")
	}
	return env, errs.Errorf(codes.FailedPrecondition, "%s", text).WithHint("%s", p.suggestFixes(r, envHint))
}

// resolveVolume returns the files and directories of v, and describes the missing ones. There
// are no files if the whole volume is missing.
func (r *resolver) resolveVolume(v *carrierv1.DeclaredVolume) (files []VolumeFile, missing []string) {
	s := newScope(nil)
	s.isVolume = true
	r.resolve(s, v.GetFiles())
	values, missing := s.values, s.listMissing()
	mounted, dirs := path.Join("/", v.GetSubPath()), map[string]bool{}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		inVolume := path.Join("/", name)
		if mounted != "/" && !strings.HasPrefix(inVolume+"/", mounted+"/") {
			continue
		}
		below := path.Join("/", strings.TrimPrefix(inVolume, mounted))
		files = append(files, VolumeFile{path.Join(v.GetPath(), below), 0o600, []byte(values[name])})
		for below != "/" {
			below = path.Dir(below)
			dirs[below] = true
		}
	}
	if len(files) == 0 && len(missing) == 0 {
		dirs["/"] = true
	}
	for _, dir := range slices.Sorted(maps.Keys(dirs)) {
		files = append(files, VolumeFile{Path: path.Join(v.GetPath(), dir), Mode: fs.ModeDir | 0o700})
	}
	return files, missing
}

// declaredVolumes are the volumes of a workload without replicas.
type declaredVolumes struct {
	volumes []Volume
	files   []VolumeFile
}

// buildVolumes returns the volumes that the specification of a container describes. It reads
// their ConfigMaps and Secrets only at the first call.
func (p *Pod) buildVolumes(ctx context.Context, container string) (declaredVolumes, error) {
	if err := p.Check(VerbEnv); err != nil { // which reveals the specification
		return declaredVolumes{}, err
	}
	c, err := p.findDeclared(container)
	if err != nil {
		return declaredVolumes{}, err
	}
	p.builtMu.Lock()
	defer p.builtMu.Unlock()
	if out, ok := p.built[c.GetName()]; ok {
		return out, nil
	}
	var out declaredVolumes
	var gaps []string
	// All incomplete volumes share one warning.
	r, warning := p.newResolver(ctx), new(errs.Error)
	for _, v := range c.GetVolumes() {
		files, missing := r.resolveVolume(v)
		volume := Volume{Path: v.GetPath(), Declared: true}
		if len(missing) > 0 {
			volume.Missing = warning
			gaps = append(gaps, v.GetPath()+" lacks "+strings.Join(missing, " and "))
		}
		out.volumes, out.files = append(out.volumes, volume), append(out.files, files...)
	}
	*warning = *errs.Errorf(codes.FailedPrecondition, "workload %s has no replicas, so %.1000s", p.opts.Workload, strings.Join(gaps, "; ")).
		WithHint("%s", p.suggestFixes(r, "confirm with --volume PATH-"))
	p.built[c.GetName()] = out
	return out, nil
}

// suggestFixes returns a hint that starts with own, the fix that needs no administrator.
func (p *Pod) suggestFixes(r *resolver, own string) string {
	hint := own
	if command := p.currentGrants().GetStartCommand(); command != "" {
		hint += ", or start a pod: " + command
	}
	if len(r.forbidden) > 0 {
		user := p.pool.kubernetes.Account().User
		hint += "; or an administrator can let you read them: " + suggestReadGrant(p.opts.Namespace, user, r.forbidden)
	}
	return hint
}

// suggestReadGrant returns the commands that let user read the objects in refs, which have
// the form KIND/NAME. Each kind gets a Role, which would otherwise cover namesakes.
func suggestReadGrant(namespace, user string, refs []string) string {
	var commands []string
	byKind := map[string][]string{}
	for _, ref := range refs {
		kind, name, _ := strings.Cut(ref, "/")
		byKind[kind] = append(byKind[kind], name)
	}
	for _, kind := range slices.Sorted(maps.Keys(byKind)) {
		names := errs.ShellQuote(strings.Join(byKind[kind], ","))
		role := fmt.Sprintf("get-%s-%.4x", kind, sha256.Sum256([]byte(user+names)))
		commands = append(commands,
			fmt.Sprintf("kubectl create role %s --verb get --resource %s --resource-name %s -n %s",
				role, kind, names, errs.ShellQuote(namespace)),
			fmt.Sprintf("kubectl create rolebinding %s --role %[1]s --user %s -n %s",
				role, errs.ShellQuote(user), errs.ShellQuote(namespace)))
	}
	return strings.Join(commands, " && ")
}
