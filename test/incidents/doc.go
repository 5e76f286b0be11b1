// Package incidents scores "trivet top" on applications that we did not write. It runs them
// on a real Kubernetes cluster, checks that top is silent while they are healthy, and then
// plants faults. apps_test.go lists the applications, and faults_test.go the faults.
//
// The subtests of TestIncidents are healthy/APP and faults/APP/FAULT. With TRIVET_KUBE (see
// package kubetest), the applications and the installation of trivet are reused, and left
// running:
//
//	export TRIVET_PROOF=1 TRIVET_KUBE=/tmp/kube
//	go test -tags e2e ./test/incidents -v -timeout 1h -healthy 2m -save /tmp/incidents
//	go test -tags e2e ./test/incidents -v -run /faults/redmine/lock
//
// The CLI is always the current binary. -reinstall also puts it on the servers and nodes.
// -run /none only sets everything up. The nodes keep their rows, so for five minutes after a
// fault, top still reports it and the healthy phase fails.
package incidents
