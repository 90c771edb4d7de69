package transcode

import (
	"fmt"
	"slices"
	"strings"

	"connectrpc.com/vanguard"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
)

const (
	positionType  = "fanfare.v1.Position"
	fieldMaskType = "google.protobuf.FieldMask"
	// base64Suffix ends the name of the field that holds a bytes value in Base64.
	base64Suffix = "_base64"
	// base64NumberOffset gives that field a number that the API does not use.
	base64NumberOffset = 1000
)

// restCodec is the JSON codec of the REST API. It differs from the standard protobuf JSON
// mapping in the same ways as the JSON of event streams and the CLI:
//
//   - Field names are snake_case, including the paths in a field mask.
//   - A position is an EPOCH-SEQUENCE string.
//   - A bytes field such as "payload" is text. Bytes that are not UTF-8 are in
//     "payload_base64" instead.
//
// Each message has a REST type, a dynamic message whose standard JSON has this form. The codec
// decodes requests through that type, which leaves parsing and validation to protojson. A
// restEncoder writes the responses.
type restCodec struct {
	vanguard.Codec
	// types holds the REST types, under the names of the API's message types.
	types *protoregistry.Files
}

func newRESTCodec() (restCodec, error) {
	var set descriptorpb.FileDescriptorSet
	for _, file := range apiFiles {
		restFile := protodesc.ToFileDescriptorProto(file)
		// Every proto2 field has presence, so an absent position is omitted instead of empty.
		restFile.Syntax = new("proto2")
		for _, message := range restFile.GetMessageType() {
			makeRESTType(message)
		}
		set.File = append(set.File, restFile)
	}
	protoregistry.GlobalFiles.RangeFilesByPackage("google.protobuf", func(file protoreflect.FileDescriptor) bool {
		set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
		return true
	})
	types, err := protodesc.NewFiles(&set)
	if err != nil {
		return restCodec{}, fmt.Errorf("build REST message types: %w", err)
	}
	// REST requests are often written by hand, so an unknown field is probably a typo and is
	// rejected.
	return restCodec{newJSONCodec(protoregistry.GlobalTypes, false), types}, nil
}

// makeRESTType changes the descriptor of an API message into that of its REST type.
func makeRESTType(message *descriptorpb.DescriptorProto) {
	var fields []*descriptorpb.FieldDescriptorProto
	for _, field := range message.GetField() {
		fields = append(fields, field)
		field.JsonName, field.Proto3Optional = field.Name, nil
		switch {
		case field.GetTypeName() == "."+positionType || field.GetTypeName() == "."+fieldMaskType:
			field.Type, field.TypeName = descriptorpb.FieldDescriptorProto_TYPE_STRING.Enum(), nil
		case field.GetType() == descriptorpb.FieldDescriptorProto_TYPE_BYTES:
			// The oneof makes protojson reject a request that has both forms.
			field.OneofIndex = new(int32(len(message.OneofDecl)))
			message.OneofDecl = append(message.OneofDecl, &descriptorpb.OneofDescriptorProto{Name: new(field.GetName() + "_encoding")})
			encoded := proto.CloneOf(field)
			encoded.Name = new(field.GetName() + base64Suffix)
			encoded.JsonName = encoded.Name
			encoded.Number = new(field.GetNumber() + base64NumberOffset)
			fields = append(fields, encoded)
			field.Type = descriptorpb.FieldDescriptorProto_TYPE_STRING.Enum()
		}
	}
	message.Field = fields
}

// newRESTMessage returns an empty message of the REST type for an API message.
func (c restCodec) newRESTMessage(message proto.Message) *dynamicpb.Message {
	desc, _ := c.types.FindDescriptorByName(proto.MessageName(message)) // types holds every API message
	return dynamicpb.NewMessage(desc.(protoreflect.MessageDescriptor))
}

// MarshalAppend implements vanguard.Codec.
func (c restCodec) MarshalAppend(base []byte, message proto.Message) (text []byte, err error) {
	if slices.Contains(apiFiles, message.ProtoReflect().Descriptor().ParentFile()) {
		text, err = appendRESTJSON(base, message.ProtoReflect())
	} else { // such as google.rpc.Status
		text, err = c.Codec.MarshalAppend(base, message)
	}
	return append(text, '\n'), err
}

// Unmarshal implements vanguard.Codec. It is called only for requests.
func (c restCodec) Unmarshal(text []byte, message proto.Message) error {
	rest := c.newRESTMessage(message)
	if err := c.Codec.Unmarshal(text, rest); err != nil {
		return err
	}
	copyMessage(message.ProtoReflect(), rest)
	return nil
}

// copyMessage copies a request of a REST type to an empty API message. It converts no positions,
// because REST requests have them only in the query; see normalizeQuery.
func copyMessage(dst, src protoreflect.Message) {
	srcFields, dstFields := src.Descriptor().Fields(), dst.Descriptor().Fields()
	for i := range srcFields.Len() {
		from := srcFields.Get(i)
		if from.HasPresence() && !src.Has(from) {
			continue
		}
		name := protoreflect.Name(strings.TrimSuffix(string(from.Name()), base64Suffix))
		to := dstFields.ByName(name)
		value := src.Get(from)
		switch {
		case from.IsMap():
			for key, element := range value.Map().Range {
				dst.Mutable(to).Map().Set(key, element)
			}
		case from.IsList():
			for j := range value.List().Len() {
				if list := dst.Mutable(to).List(); from.Message() == nil {
					list.Append(value.List().Get(j))
				} else {
					copyMessage(list.AppendMutable().Message(), value.List().Get(j).Message())
				}
			}
		case from.Message() != nil && to.Message() != nil:
			copyMessage(dst.Mutable(to).Message(), value.Message())
		case from.Kind() == to.Kind():
			dst.Set(to, value)
		case hasType(to, fieldMaskType):
			paths := strings.FieldsFunc(value.String(), func(r rune) bool { return r == ',' || r == ' ' })
			dst.Set(to, protoreflect.ValueOfMessage((&fieldmaskpb.FieldMask{Paths: paths}).ProtoReflect()))
		default: // text for a bytes field
			dst.Set(to, protoreflect.ValueOfBytes([]byte(value.String())))
		}
	}
}

func hasType(field protoreflect.FieldDescriptor, name protoreflect.FullName) bool {
	return field.Message() != nil && field.Message().FullName() == name
}
