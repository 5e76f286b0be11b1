package nodeview

import (
	"fmt"
	"strings"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

// DescribeUnserved returns one line that explains the first of the pods and names the others. It is empty if u is nil.
func DescribeUnserved(u *operatorv1.UnservedPods) string {
	pods := u.GetPods()
	if len(pods) == 0 {
		return ""
	}
	var others []string
	for _, pod := range pods[1:] {
		others = append(others, pod.GetName())
	}
	if more := int(u.GetCount()) - len(pods); more > 0 {
		others = append(others, fmt.Sprintf("%d more", more))
	}
	if len(others) == 0 {
		return pods[0].GetMessage()
	}
	return pods[0].GetMessage() + "; also not served: " + strings.Join(others, ", ")
}
