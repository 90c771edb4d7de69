// Package fieldcount limits the number of fields in an encoded protobuf request, for both ports.
package fieldcount

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/fanfare-io/fanfare/backlog"
)

// Max limits the number of fields in a request. A size limit alone does
// not protect memory, because an empty frame takes two bytes on the wire but about a
// hundred times as much once decoded. The largest valid batch is within this limit.
const Max = 128_000

// listElementFields is how many fields a message in a list, such as a frame, counts as. Even if
// it is empty, it is decoded into a whole struct.
const listElementFields = 16

// MaxUncheckedBytes is the size up to which a request needs no [Check]. A field takes at least two bytes.
const MaxUncheckedBytes = 2 * Max / listElementFields

// ErrTooMany matches the errors of [Check], which also wrap a [backlog.LimitError].
var ErrTooMany = errors.New("too many fields")

type tooManyError struct{ error }

func (e tooManyError) Unwrap() []error { return []error{ErrTooMany, e.error} }

// Limit returns the field that can make a request too large, and advice that states its limit.
func Limit(message protoreflect.MessageDescriptor) (field, advice string) {
	switch message.Name() {
	case "ReportPresenceRequest":
		return "changes", fmt.Sprintf("send at most %d changes in one request", backlog.MaxPresenceChanges)
	case "EnqueueRequest":
		return "headers", fmt.Sprintf("send at most %d headers", backlog.MaxHeaders)
	}
	return "frames", fmt.Sprintf("send at most %d frames in one request, with at most %d headers each", backlog.MaxBatchFrames, backlog.MaxHeaders)
}

// Check returns an error if an encoded request has too many fields to decode safely.
func Check(b []byte, message protoreflect.MessageDescriptor) error {
	if countFields(b, message, 0) > Max {
		field, advice := Limit(message)
		return tooManyError{&backlog.LimitError{Field: field, Message: "has too many elements or fields; " + advice}}
	}
	return nil
}

// countFields returns count plus the number of fields in an encoded message, including
// nested fields. It stops early if the data is malformed or the total exceeds
// Max.
func countFields(b []byte, message protoreflect.MessageDescriptor, count int) int {
	for count <= Max {
		number, wireType, length := protowire.ConsumeField(b)
		if length < 0 {
			break
		}
		count++
		if field := message.Fields().ByNumber(number); field != nil && field.Message() != nil && wireType == protowire.BytesType {
			if field.IsList() {
				count += listElementFields - 1
			}
			_, _, tagLength := protowire.ConsumeTag(b)
			value, _ := protowire.ConsumeBytes(b[tagLength:])
			count = countFields(value, field.Message(), count)
		}
		b = b[length:]
	}
	return count
}
