//go:build linux

package inventory

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"trivet/cluster/catalog"
)

func TestDeclaredFields(t *testing.T) {
	const spec = `containers: [{name: app, resources: {limits: {memory: 1Ti, ephemeral-storage: "0"}}, env: [{name: V, valueFrom: %s}]}]`
	const template = `template: {metadata: {labels: {empty: ""}}, spec: {` + spec + `}}`
	specs := map[string]string{
		catalog.Pod:         "spec: {nodeName: n1, " + spec + "}",
		catalog.Deployment:  "spec: {" + template + "}",
		catalog.StatefulSet: "spec: {ordinals: {start: 5}, " + template + "}",
		catalog.CronJob:     "spec: {jobTemplate: {spec: {completionMode: Indexed, " + template + "}}}",
	}
	field := func(path string) string { return fmt.Sprintf("{fieldRef: {fieldPath: %q}}", path) }
	amount := func(name, divisor string) string {
		return fmt.Sprintf("{resourceFieldRef: {resource: %s, divisor: %q}}", name, divisor)
	}
	for _, tt := range []struct{ kind, from, want string }{
		{catalog.StatefulSet, field("metadata.name"), "V=web-5"},
		{catalog.StatefulSet, field("metadata.labels['apps.kubernetes.io/pod-index']"), "V=5"},
		{catalog.StatefulSet, field("metadata.labels['statefulset.kubernetes.io/pod-name']"), "V=web-5"},
		{catalog.Deployment, field("metadata.name"), "V?"},
		{catalog.Deployment, field("metadata.labels['pod-template-hash']"), "V?"},
		{catalog.Deployment, field("metadata.labels['empty']"), "V="},
		{catalog.Pod, field("metadata.labels['absent']"), "V="},
		{catalog.CronJob, field("metadata.namespace"), "V=shop JOB_COMPLETION_INDEX?"},
		{catalog.Deployment, amount("limits.memory", "1Mi"), "V=1048576"},
		{catalog.Deployment, amount("requests.memory", "1Ei"), "V=1"},
		{catalog.Deployment, amount("limits.cpu", "1"), "V?"},
		{catalog.Deployment, amount("limits.ephemeral-storage", "1"), "V?"},
		{catalog.Deployment, amount("requests.cpu", "1m"), "V?"},
		{catalog.Pod, amount("requests.cpu", "1m"), "V=0"},
	} {
		fx := newFixture(t)
		fx.put(tt.kind, "web", "", fmt.Sprintf(specs[tt.kind], tt.from))
		var words []string
		for _, v := range fx.inv.Declared(fx.find("web"), nil)[0].GetVariables() {
			if v.GetField() != "" {
				words = append(words, v.GetName()+"?")
			} else {
				words = append(words, v.GetName()+"="+v.GetValue())
			}
		}
		fx.expect(tt.kind+" "+tt.from, strings.Join(words, " "), tt.want)
	}
}

func (fx *fixture) addService(namespace, name, ip string, ports ...corev1.ServicePort) {
	s := newService(namespace, name, nil, 0)
	s.Spec.ClusterIPs, s.Spec.Ports = []string{ip}, ports
	fx.store(catalog.Service, s)
}

func TestServiceVariables(t *testing.T) {
	fx := newFixture(t)
	fx.put(catalog.Deployment, "linked", "", "spec: {template: {spec: {containers: [{name: app}]}}}")
	fx.put(catalog.Deployment, "unlinked", "", "spec: {template: {spec: {enableServiceLinks: false, containers: [{name: app}]}}}")
	fx.addService("default", "kubernetes", "10.96.0.1")
	fx.addService("default", "foreign", "10.96.0.2")
	fx.addService("shop", "headless", "None")
	fx.addService("shop", "my-db", "fd00::1", corev1.ServicePort{Name: "a-b", Port: 53, Protocol: "UDP"}, corev1.ServicePort{Port: 80})
	list := func(workload string) (pairs []string) {
		env, _ := fx.inv.ServiceVariables(fx.find(workload), nil)
		for _, name := range slices.Sorted(maps.Keys(env)) {
			pairs = append(pairs, name+"="+env[name])
		}
		return pairs
	}
	fx.expect("variables", list("linked"), "[KUBERNETES_SERVICE_HOST=10.96.0.1 MY_DB_PORT=udp://[fd00::1]:53 "+
		"MY_DB_PORT_53_UDP=udp://[fd00::1]:53 MY_DB_PORT_53_UDP_ADDR=fd00::1 MY_DB_PORT_53_UDP_PORT=53 MY_DB_PORT_53_UDP_PROTO=udp "+
		"MY_DB_PORT_80_TCP=tcp://[fd00::1]:80 MY_DB_PORT_80_TCP_ADDR=fd00::1 MY_DB_PORT_80_TCP_PORT=80 MY_DB_PORT_80_TCP_PROTO=tcp "+
		"MY_DB_SERVICE_HOST=fd00::1 MY_DB_SERVICE_PORT=53 MY_DB_SERVICE_PORT_A_B=53]")

	fx.addService("shop", "kubernetes", "10.96.0.3")
	fx.expect("a namesake of the API server", list("linked")[0], "KUBERNETES_SERVICE_HOST=10.96.0.3")
	fx.expect("variables without links", list("unlinked"), "[KUBERNETES_SERVICE_HOST=10.96.0.1]")

	for _, tt := range []struct {
		services int
		complete bool
	}{{3000, true}, {10000, false}} {
		for i := range tt.services {
			fx.addService("shop", fmt.Sprint("service-", i), "10.96.100.100", corev1.ServicePort{Name: "http", Port: 80})
		}
		_, complete := fx.inv.ServiceVariables(fx.find("linked"), nil)
		fx.expect(fmt.Sprint("complete with ", tt.services), complete, fmt.Sprint(tt.complete))
	}
}
