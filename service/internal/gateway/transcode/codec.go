package transcode

import (
	"compress/flate"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"connectrpc.com/connect"
	"connectrpc.com/vanguard"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/internal/fieldcount"
)

const (
	// envelopeBytes is the size of the message prefix in gRPC, gRPC-Web and Connect streams:
	// one byte of flags and a big-endian uint32 length.
	envelopeBytes  = 5
	flagCompressed = 1

	// maxJSONObjects and maxJSONValues limit a JSON request to about twice the largest batch, in
	// which each frame is an object that contains an object of headers.
	maxJSONObjects = 4 * backlog.MaxBatchFrames
	maxJSONValues  = 100 * backlog.MaxBatchFrames
	// maxMaskedRequestBytes limits a JSON request with a field mask, which is a string that is
	// decoded into a list. A valid request has only a name and a few numbers.
	maxMaskedRequestBytes = 16 << 10
)

// withEnvelope returns message with its envelope prepended.
func withEnvelope(flags byte, message []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{flags}, uint32(len(message))), message...)
}

// parseEnvelope splits a body that must consist of exactly one enveloped message.
func parseEnvelope(body []byte) (flags byte, message []byte, err error) {
	if len(body) < envelopeBytes || int64(len(body)-envelopeBytes) != int64(binary.BigEndian.Uint32(body[1:])) {
		return 0, nil, errors.New("expected exactly one length-prefixed message")
	}
	return body[0], body[envelopeBytes:], nil
}

// validateRequest checks that body holds one valid binary request for the method. Without
// this check, the gRPC server would report a malformed request as INTERNAL.
func validateRequest(fullMethod string, body []byte) error {
	requestType, _ := methodTypes(fullMethod)
	if requestType == nil {
		return nil // the server rejects unknown methods
	}
	_, message, err := parseEnvelope(body)
	if err != nil {
		return err
	}
	if err := fieldcount.Check(message, requestType.Descriptor()); err != nil {
		return err
	}
	return proto.Unmarshal(message, requestType.New().Interface())
}

// checkJSONSize rejects a request that would take too much memory once decoded. The limit on the
// body is not enough, because an empty frame takes three bytes in JSON and hundreds in memory.
func checkJSONSize(text []byte, message protoreflect.MessageDescriptor) error {
	if len(text) > maxMaskedRequestBytes && message.Fields().ByName("update_mask") != nil {
		return errors.New(tooLargeMessage(maxMaskedRequestBytes))
	}
	objects := 0
	values := 1
	inString := false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			inString = !inString
		case c == '\\':
			i++ // the escaped character may be a quote
		case c == '{' && !inString:
			objects++
		case c == ',' && !inString:
			values++
		}
	}
	if objects > maxJSONObjects || values > maxJSONValues {
		_, advice := fieldcount.Limit(message)
		return fmt.Errorf("more than %d JSON objects or %d values; %s", maxJSONObjects, maxJSONValues, advice)
	}
	return nil
}

// methodTypes returns a method's request and response types, or nil for both if the method
// is unknown.
func methodTypes(fullMethod string) (request, response protoreflect.MessageType) {
	name := protoreflect.FullName(strings.ReplaceAll(strings.Trim(fullMethod, "/"), "/", "."))
	desc, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	method, ok := desc.(protoreflect.MethodDescriptor)
	if err != nil || !ok {
		return nil, nil
	}
	request, requestErr := protoregistry.GlobalTypes.FindMessageByName(method.Input().FullName())
	response, responseErr := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	if requestErr != nil || responseErr != nil {
		return nil, nil
	}
	return request, response
}

// jsonCodec wraps the JSON codec of the vanguard transcoding library to report decoding
// errors as INVALID_ARGUMENT and to produce deterministic output.
type jsonCodec struct{ vanguard.JSONCodec }

func newJSONCodec(types vanguard.TypeResolver, discardUnknown bool) vanguard.Codec {
	codec := vanguard.NewJSONCodec(types)
	codec.MarshalOptions.EmitUnpopulated, codec.MarshalOptions.EmitDefaultValues = false, true
	codec.UnmarshalOptions.DiscardUnknown = discardUnknown
	return jsonCodec{*codec}
}

// Unmarshal implements vanguard.Codec. It is called only for requests.
func (c jsonCodec) Unmarshal(text []byte, message proto.Message) error {
	err := checkJSONSize(text, message.ProtoReflect().Descriptor())
	if err == nil {
		err = c.JSONCodec.Unmarshal(text, message)
	}
	if err != nil {
		return toConnectError(malformedRequestStatus(err))
	}
	return nil
}

// MarshalAppend implements vanguard.Codec. The whitespace in protojson's output varies
// between builds, so MarshalAppend removes it. This is possible only if base is empty.
func (c jsonCodec) MarshalAppend(base []byte, message proto.Message) ([]byte, error) {
	if len(base) > 0 {
		// MarshalAppendStable would parse the existing bytes of base as JSON too.
		return c.JSONCodec.MarshalAppend(base, message)
	}
	return c.MarshalAppendStable(base, message)
}

func newCompressor() connect.Compressor { return gzip.NewWriter(io.Discard) }

// newDecompressorFactory returns a function that creates gzip readers that fail after
// limit bytes of output, which protects against decompression bombs.
func newDecompressorFactory(limit int64) func() connect.Decompressor {
	return func() connect.Decompressor { return &limitedGzipReader{limit: limit} }
}

type limitedGzipReader struct {
	gzip.Reader
	limit, remaining int64
}

// Reset implements connect.Decompressor.
func (r *limitedGzipReader) Reset(in io.Reader) error {
	r.remaining = r.limit
	return r.Reader.Reset(in)
}

// Read implements io.Reader.
func (r *limitedGzipReader) Read(p []byte) (int, error) {
	// Read one extra byte to detect oversized input.
	n, err := r.Reader.Read(p[:min(int64(len(p)), r.remaining+1)])
	r.remaining -= int64(n)
	if r.remaining < 0 {
		return 0, toConnectError(statusWithReason(codes.InvalidArgument, clientlib.ReasonInvalidField, tooLargeMessage(r.limit)))
	}
	return n, err
}

var errNotGzip = errors.New("request body is not valid gzip")

// gzipBody decompresses a request body as it is read. It returns an *http.MaxBytesError
// after limit bytes of output.
type gzipBody struct {
	io.ReadCloser
	limit  int64
	reader *limitedGzipReader
}

// Read implements io.Reader.
func (g *gzipBody) Read(p []byte) (int, error) {
	if g.reader == nil {
		g.reader = &limitedGzipReader{limit: g.limit}
		if err := g.reader.Reset(g.ReadCloser); err != nil {
			return 0, g.classifyError(err)
		}
	}
	n, err := g.reader.Read(p)
	switch {
	case g.reader.remaining < 0:
		return 0, &http.MaxBytesError{Limit: g.limit}
	case err == nil || errors.Is(err, io.EOF):
		return n, err
	}
	return n, g.classifyError(err)
}

// classifyError distinguishes invalid gzip data from transport errors.
func (g *gzipBody) classifyError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		// If the body itself ended cleanly, the client sent truncated gzip data.
		if _, bodyErr := g.ReadCloser.Read(make([]byte, 1)); errors.Is(bodyErr, io.EOF) {
			return errNotGzip
		}
	}
	var corruptErr flate.CorruptInputError
	if errors.Is(err, gzip.ErrHeader) || errors.Is(err, gzip.ErrChecksum) || errors.As(err, &corruptErr) {
		return errNotGzip
	}
	return err
}
