package errs

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	_ "trivet/test/kit/strict"
)

func TestStatusIsSmall(t *testing.T) {
	input := "first" + strings.Repeat("\x01\xff", 2<<20) + "last"
	for _, err := range []error{
		Errorf(codes.NotFound, "no session %q", input).WithHint("try %s", input).WithMeta("key", input),
		fmt.Errorf("open %s", input),
		status.Error(codes.NotFound, input),
	} {
		s := status.Convert(Status(err))
		data, err := proto.Marshal(s.Proto())
		if err != nil || len(data) > 16<<10 || !strings.Contains(s.Message(), "first") || !strings.Contains(s.Message(), "last") {
			t.Errorf("status %.40q has %d bytes: %v", s.Message(), len(data), err)
		}
	}
}
