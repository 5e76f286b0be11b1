//go:build e2e

package cluster_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/module/modbundle"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/wait"
)

func TestConfiguredModules(t *testing.T) {
	t.Parallel()
	const name = "oom-kill"
	var configured map[string][]byte
	c := clustertest.Start(t, 1, func(cfg *cluster.Config) { cfg.Modules, cfg.Trust.Unsigned = configured, true })
	server := c.Servers[0]
	api := func() modulesvc.ModulesClient {
		return modulesvc.NewModulesClient(c.Conn(server, pki.RoleOperator, "root"))
	}
	restart := func(bundles map[string][]byte) {
		configured = bundles
		c.Stop(server)
		c.Restart(server)
	}
	upgrade := func(version string) (digest string) {
		b, err := modules.Bundle(name)
		must(t, err)
		b.Source = []byte(strings.Replace(string(b.Source), "version: 1.0.0", "version: "+version, 1))
		raw, err := b.Pack()
		must(t, err)
		restart(map[string][]byte{name: raw})
		return modbundle.DigestOf(raw).String()
	}
	await := func(what string, ok func(*modulev1.Module) bool) {
		t.Helper()
		client := api()
		wait.For(t, time.Minute, what, func() error {
			resp, err := client.Get(t.Context(), &modulev1.GetRequest{Name: name})
			if err == nil && !ok(resp.GetModule()) {
				err = fmt.Errorf("got %v", resp)
			}
			return err
		})
	}
	awaitWarning := func(text string) {
		t.Helper()
		client := operatorsvc.NewOperatorClient(c.Conn(server, pki.RoleOperator, "root"))
		wait.Until(t, "doctor says "+text, func() bool {
			resp, _ := client.Diagnose(t.Context(), new(operatorv1.DiagnoseRequest))
			return strings.Contains(fmt.Sprint(resp), text)
		})
	}

	upgrade("1.0.0")
	await("the module is deployed", (*modulev1.Module).GetDeployed)
	// Without a node, the new version cannot be verified.
	upgrade("2.0.0")
	awaitWarning("the rollout of module oom-kill failed")
	restart(nil)
	await("the module is undeployed", func(m *modulev1.Module) bool { return !m.GetDeployed() })
	digest := upgrade("3.0.0")
	await("the new version is deployed", func(m *modulev1.Module) bool { return m.GetDeployed() && m.GetDigest() == digest })

	_, err := api().Undeploy(t.Context(), &modulev1.UndeployRequest{Name: name})
	must(t, err)
	upgrade("4.0.0")
	awaitWarning("operator/root has changed it")
}
