//go:build e2e

package system

import (
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"

	"trivet/test/kit/cgrouptest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func awaitMessage(t *testing.T, i *harness.Intercept, text string) {
	t.Helper()
	wait.For(t, waitTimeout, "the owner is told: "+text, func() error {
		events := i.All(0)
		if !slices.ContainsFunc(events, func(e harness.Event) bool { return e.Event != "active" && strings.Contains(e.Message, text) }) {
			return fmt.Errorf("events: %+v", events)
		}
		return nil
	})
}

// P10 and P14. The callers keep their connections, as an ingress does.
func TestStarvedNodeFailsOpen(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	starved, ample := makeCPUGroup(t, 3), makeCPUGroup(t, 100)
	c := harness.Start(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Own: true})
	i.Await(t, waitTimeout, "active", 0)
	pid := fmt.Append(nil, c.TrafficPID(t))
	requireNoError(t, os.WriteFile(starved, pid, 0))
	defer func() { requireNoError(t, os.WriteFile(ample, pid, 0)) }()

	var callers sync.WaitGroup
	for range 16 {
		conn := openConn(t, c.V4)
		callers.Go(func() { callUntilAskedToReconnect(t, conn) })
	}
	callers.Wait()
	awaitMessage(t, i, "short of CPU")
	awaitDoctor(t, c, 1, "short of CPU")
	wantBackend(t, c, harness.App)
	wantNoProcessReplaced(t, c)
}

func callUntilAskedToReconnect(t *testing.T, conn *harness.Conn) {
	defer conn.Close()
	for ctx := harness.Deadline(t, waitTimeout); !conn.Closing; {
		if _, err := conn.Get(ctx); err != nil {
			t.Error(err)
			return
		}
	}
}

// Some network plug-ins attach their programs to a cgroup so that no other can be added.
func TestLostSourceAddressIsReported(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	group := cgrouptest.New(t)
	const hook = ebpf.AttachCgroupInet4GetPeername
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.CGroupSockAddr, AttachType: hook, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 1), asm.Return()},
	})
	requireNoError(t, err)
	defer program.Close()
	requireNoError(t, link.RawAttachProgram(link.RawAttachProgramOptions{Target: int(group.Fd()), Program: program, Attach: hook}))

	c := harness.Start(t)
	const script = `echo $$ >%s/cgroup.procs; exec python3 -m http.server 9000`
	procs := fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), group.Fd())
	harness.Launch(t, harness.Command{Name: "app", Path: "/bin/sh", Args: []string{"-ec", fmt.Sprintf(script, procs)}, Net: c.Pod})
	app := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), 9000))
	wait.For(t, waitTimeout, "the application listens", func() error {
		conn, err := app.Dial(t.Context())
		if err == nil {
			conn.Close()
		}
		return err
	})

	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", Port: "9000", LocalPort: harness.StartLocal(t).Port, Own: true})
	awaitMessage(t, i, "from the pod's own address")
	awaitDoctor(t, c, 0, "another program is attached")
}
