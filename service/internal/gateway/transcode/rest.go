package transcode

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// apiFiles lists the protobuf files of the API. Each file defines one service.
var apiFiles = []protoreflect.FileDescriptor{fanfarev1.File_fanfare_v1_fanfare_proto, fanfarev1.File_fanfare_v1_task_proto}

// annotateServices returns the service descriptors with the HTTP rules attached as
// method options. The vanguard transcoding library also accepts rules through WithRules,
// but that option matches method names by prefix, so it would apply the rule for Publish
// to PublishBatch.
func annotateServices(rulesJSON []byte) ([]protoreflect.ServiceDescriptor, error) {
	var rules annotations.Http
	if err := protojson.Unmarshal(rulesJSON, &rules); err != nil {
		return nil, fmt.Errorf("parse HTTP rules: %w", err)
	}
	var files []*descriptorpb.FileDescriptorProto
	for _, file := range apiFiles {
		files = append(files, protodesc.ToFileDescriptorProto(file))
	}
	methods := map[string]*descriptorpb.MethodDescriptorProto{}
	for _, file := range files {
		service := file.GetService()[0]
		for _, method := range service.GetMethod() {
			methods[fmt.Sprintf("%s.%s.%s", file.GetPackage(), service.GetName(), method.GetName())] = method
		}
	}
	for _, rule := range rules.GetRules() {
		method := methods[rule.GetSelector()]
		if method == nil {
			return nil, fmt.Errorf("HTTP rule for unknown method %s", rule.GetSelector())
		}
		if method.Options == nil {
			method.Options = &descriptorpb.MethodOptions{}
		}
		proto.SetExtension(method.Options, annotations.E_Http, rule)
	}
	var services []protoreflect.ServiceDescriptor
	for _, file := range files {
		desc, err := protodesc.NewFile(file, protoregistry.GlobalFiles)
		if err != nil {
			return nil, fmt.Errorf("build service descriptor: %w", err)
		}
		services = append(services, desc.Services().Get(0))
	}
	return services, nil
}

// requestTypesByPath maps each GET path of a service to the descriptor of the request
// message that the path's query parameters fill in.
func requestTypesByPath(desc protoreflect.ServiceDescriptor) map[string]protoreflect.MessageDescriptor {
	messages := map[string]protoreflect.MessageDescriptor{}
	for i := range desc.Methods().Len() {
		method := desc.Methods().Get(i)
		if rule, _ := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule); rule.GetGet() != "" {
			messages[rule.GetGet()] = method.Input()
		}
	}
	return messages
}

// checkParameter rejects an unknown query parameter or a malformed number, boolean or enum.
// vanguard also rejects such parameters, but its errors do not identify the field.
func checkParameter(message protoreflect.MessageDescriptor, name, value string) error {
	field := message.Fields().ByTextName(name)
	if field == nil {
		return fmt.Errorf("unknown query parameter %.64q; see /openapi.json", name)
	}
	switch defaultValue := field.Default().Interface(); defaultValue.(type) {
	case uint32, uint64:
		bits := 8 * binary.Size(defaultValue)
		if _, err := strconv.ParseUint(value, 10, bits); err != nil {
			return fmt.Errorf("%s must be an integer from 0 to 2^%d-1, got %.64q", name, bits, value)
		}
	case protoreflect.EnumNumber:
		return checkEnum(field.Enum().Values(), name, value)
	case bool:
		if value != "true" && value != "false" {
			return fmt.Errorf("%s must be true or false, got %.64q", name, value)
		}
	}
	return nil
}

// checkEnum accepts the name or the number of an enum value.
func checkEnum(values protoreflect.EnumValueDescriptors, name, value string) error {
	names := make([]string, values.Len())
	for i := range names {
		names[i] = string(values.Get(i).Name())
		if value == names[i] || value == strconv.Itoa(int(values.Get(i).Number())) {
			return nil
		}
	}
	return fmt.Errorf("%s must be one of %s, got %.64q", name, strings.Join(names, ", "), value)
}

// normalizeQuery validates the query and expands each EPOCH-SEQUENCE position into the
// two fields that vanguard expects. On failure it writes the error response and returns
// false.
//
// Without this validation, vanguard would silently ignore query syntax errors and duplicate
// parameters.
func (h *Handler) normalizeQuery(w http.ResponseWriter, r *http.Request) bool {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		RejectField(w, "", fmt.Sprintf("malformed query: %.100s", err))
		return false
	}
	if field, message := findDuplicate(query); field != "" {
		RejectField(w, field, message)
		return false
	}
	request := h.requestTypesByPath[r.URL.Path]
	if request == nil {
		return true // not a known GET path; vanguard reports any routing error
	}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		if err := checkParameter(request, name, query.Get(name)); err != nil {
			RejectField(w, name, err.Error())
			return false
		}
		if !hasType(request.Fields().ByTextName(name), positionType) {
			continue
		}
		position, err := backlog.ParsePosition(query.Get(name))
		if err != nil {
			RejectField(w, name, fmt.Sprintf("%s: %s", name, err))
			return false
		}
		query.Del(name)
		query.Set(name+".epoch", strconv.FormatUint(position.Epoch, 10))
		query.Set(name+".sequence", strconv.FormatUint(position.Sequence, 10))
		r.URL.RawQuery = query.Encode()
	}
	return true
}

// normalizeTimeout is like normalizeQuery, for the header with the caller's timeout. vanguard
// applies that header, but does not name it in errors, and overflows on large values.
func (h *Handler) normalizeTimeout(w http.ResponseWriter, r *http.Request) bool {
	const header = "X-Server-Timeout"
	text := r.Header.Get(header)
	if text == "" {
		return true
	}
	seconds, err := strconv.ParseFloat(text, 64)
	if err != nil || seconds <= 0 || math.IsNaN(seconds) {
		RejectField(w, header, fmt.Sprintf("%s must be a positive number of seconds, such as 2.5, got %.64q", header, text))
		return false
	}
	if seconds > h.config.UnaryTimeout.Seconds() {
		r.Header.Del(header)
	}
	return true
}

// findDuplicate looks for a parameter that appears more than once. It returns the
// parameter's name and an error message, or empty strings if there is no duplicate.
func findDuplicate(query url.Values) (field, message string) {
	for _, name := range slices.Sorted(maps.Keys(query)) {
		if n := len(query[name]); n > 1 {
			return name, fmt.Sprintf("duplicate query parameter %.100s (%d values)", name, n)
		}
	}
	return "", ""
}
