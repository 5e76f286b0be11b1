package verdict

import (
	"context"
	"slices"
	"strings"

	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"trivet/local/requests/inspector"
)

// maxImports bounds the files that are requested one by one for a service. Most servers send all at once.
const maxImports = 100

// reflectionMethods are the two versions of gRPC's reflection, which have the same messages.
var reflectionMethods = []string{
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
}

// A Schema has the gRPC methods that reflection has described, by their paths.
type Schema map[string]protoreflect.MethodDescriptor

func isGRPC(d inspector.Detail) bool {
	return strings.HasPrefix(d.Request.Header.Get("content-type"), "application/grpc")
}

// MayHaveSchema reports whether [LoadSchema] asks for the method of r.
func MayHaveSchema(r *inspector.Request) bool { return r.Err == nil && isGRPC(r.Detail) }

// hasNoSideEffects reports whether the method has the option idempotency_level = NO_SIDE_EFFECTS.
func (s Schema) hasNoSideEffects(d inspector.Detail) bool {
	method := s[d.FullTarget]
	if method == nil || !isGRPC(d) {
		return false
	}
	options, _ := method.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS
}

// A Caller sends one message to another gRPC method of the server that r is for, with the credentials of r.
// It returns the messages of the response, or none if the call fails.
type Caller func(ctx context.Context, r *inspector.Request, method string, message []byte) []string

// LoadSchema asks for the services that requests call. For each, the first caller that offers reflection decides.
func LoadSchema(ctx context.Context, requests []*inspector.Request, callers ...Caller) Schema {
	schema := Schema{}
	asked := map[string]bool{}
	for _, r := range requests {
		name, _, _ := strings.Cut(strings.TrimPrefix(r.FullTarget, "/"), "/")
		if !MayHaveSchema(r) || asked[name] {
			continue
		}
		asked[name] = true
		service := findService(ctx, r, name, callers)
		if service == nil {
			continue
		}
		for i := range service.Methods().Len() {
			method := service.Methods().Get(i)
			schema["/"+name+"/"+string(method.Name())] = method
		}
	}
	return schema
}

// findService returns nil if no caller describes the service.
func findService(ctx context.Context, r *inspector.Request, name string, callers []Caller) protoreflect.ServiceDescriptor {
	for _, call := range callers {
		for _, method := range reflectionMethods {
			files := loadFiles(name, func(question []byte) []string { return call(ctx, r, method, question) })
			// The messages of a missing import are compared by number.
			registry, err := protodesc.FileOptions{AllowUnresolvable: true}.NewFiles(&descriptorpb.FileDescriptorSet{File: files})
			if err != nil {
				continue
			}
			found, _ := registry.FindDescriptorByName(protoreflect.FullName(name)) // nil is no service either
			if service, ok := found.(protoreflect.ServiceDescriptor); ok {
				return service
			}
		}
	}
	return nil
}

// loadFiles returns the file that defines a symbol, and those that it imports.
func loadFiles(symbol string, call func(question []byte) []string) (files []*descriptorpb.FileDescriptorProto) {
	isLoaded := func(name string) bool {
		return slices.ContainsFunc(files, func(f *descriptorpb.FileDescriptorProto) bool { return f.GetName() == name })
	}
	ask := func(question *reflectionv1.ServerReflectionRequest) {
		data, _ := proto.Marshal(question) // an empty question gets no files
		for _, file := range decodeFiles(call(data)) {
			if !isLoaded(file.GetName()) {
				files = append(files, file)
			}
		}
	}
	ask(&reflectionv1.ServerReflectionRequest{
		MessageRequest: &reflectionv1.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: symbol},
	})
	asked := map[string]bool{}
	for i := 0; i < len(files); i++ { // each answer can add files
		for _, name := range files[i].GetDependency() {
			if !isLoaded(name) && !asked[name] && len(asked) < maxImports {
				asked[name] = true
				ask(&reflectionv1.ServerReflectionRequest{
					MessageRequest: &reflectionv1.ServerReflectionRequest_FileByFilename{FileByFilename: name},
				})
			}
		}
	}
	return files
}

// decodeFiles returns the valid files in the responses of reflection.
func decodeFiles(messages []string) (files []*descriptorpb.FileDescriptorProto) {
	for _, message := range messages {
		var response reflectionv1.ServerReflectionResponse
		if proto.Unmarshal([]byte(message), &response) != nil {
			continue
		}
		for _, data := range response.GetFileDescriptorResponse().GetFileDescriptorProto() {
			file := new(descriptorpb.FileDescriptorProto)
			if proto.Unmarshal(data, file) == nil {
				files = append(files, file)
			}
		}
	}
	return files
}
