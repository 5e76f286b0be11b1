// Package incidents scores "trivet top" on applications that we did not write. It runs them
// on a real Kubernetes cluster, checks that top is silent while they are healthy, and then
// plants faults. apps_test.go lists the applications, and faults_test.go the faults.
//
// TestOddSystems has only a healthy phase, on the systems in odd_test.go: workers, a database
// proxy, long polls, a cron job, rollouts and an autoscaler. In both tests, the phase lasts for
// -healthy, and checks that the applications really work. Each poll of top that names a cause
// is a false alarm, and fails the test.
//
// The subtests are healthy/APP and faults/APP/FAULT. Each test has a cluster of its own, because
// two CPUs cannot carry the workloads of both. With TRIVET_KUBE (see package kubetest), the
// applications and the installation of trivet are reused, and left running, so choose one test:
//
//	export TRIVET_PROOF=1 TRIVET_KUBE=/tmp/kube
//	go test -tags e2e ./test/incidents -v -run TestIncidents -timeout 1h -healthy 2m -save /tmp/incidents
//	go test -tags e2e ./test/incidents -v -run TestIncidents/faults/redmine/lock
//
// The CLI is always the current binary. -reinstall also puts it on the servers and nodes.
// -run TEST/none only sets everything up. The nodes keep their rows, so for five minutes after a
// fault, top still reports it and the healthy phase fails.
package incidents
