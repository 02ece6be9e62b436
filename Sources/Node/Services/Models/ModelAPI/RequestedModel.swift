import JSON

/// The model that a request body names. Finding it builds no tree, so a node can route a large request quickly.
package struct RequestedModel: Sendable {
    /// The limit on the parts of a form.
    private static let maximumFields = 256

    package static let nameBytes = 1...256

    package let name: Name
    /// The position of the name in a multipart body, or of the quoted name in a JSON body.
    package let range: Range<Int>
    /// Nil for a multipart body.
    package let turn: ConversationTurn?

    /// - Throws: 400 if the body is malformed, or if a provider could read another model from it than this type does.
    package init(in body: RawSpan, _ endpoint: ModelEndpoint, contentType: String) throws(NodeError) {
        let found: (String, Range<Int>)?
        (found, turn) =
            try endpoint.isMultipart
            ? (Self.inForm(body, contentType: contentType), nil) : VendorJSON.reading(body, Self.inJSON)
        guard let (text, range) = found, Self.nameBytes.contains(text.utf8.count),
            !text.utf8.contains(where: { $0 < 32 })
        else { throw .invalid(field: "model", "required, a name of at most 256 bytes; GET /v1/models lists them") }
        (name, self.range) = (Name(text), range)
    }

    private static func inJSON(_ body: RawSpan) throws(NodeError) -> ((String, Range<Int>)?, ConversationTurn?) {
        let fields = try VendorJSON.fields(of: body)
        var found: (String, Range<Int>)?
        for (name, value) in fields {
            try VendorJSON.checkCase(of: name)
            if name == "model", value.kind == .string, value.range.count <= 2_048 {
                found = (JSONText.text(value, body), value.range)
            }
        }
        return (found, ConversationTurn(fields, in: body))
    }

    /// Finds the part `model` of a `multipart/form-data` body (RFC 7578, section 4).
    private static func inForm(_ body: RawSpan, contentType: String) throws(NodeError) -> (String, Range<Int>)? {
        let parameters = contentType.split(separator: ";").map { $0.drop { $0 == " " } }
        guard parameters.count == 2, let boundary = String(parameters[1]).dropping(prefix: "boundary="),
            (1...72).contains(boundary.utf8.count)
        else { throw .invalid(field: "Content-Type", "expected multipart/form-data with a boundary") }
        let delimiter = Array("\n--\(boundary.filter { $0 != "\"" })".utf8)
        let starts = body.withUnsafeBytes { bytes in
            var (starts, at) = (bytes.starts(with: delimiter.dropFirst()) ? [0] : [], 0)
            while at < bytes.count, starts.count <= maximumFields {
                if bytes[at] == 10, bytes[at...].starts(with: delimiter) { starts.append(at + 1) }
                at += 1
            }
            return starts
        }
        guard starts.count <= maximumFields else { throw .invalid("the form has more than \(maximumFields) parts") }
        var found: (String, Range<Int>)?
        for (start, end) in zip(starts, starts.dropFirst()) {
            let part = body.extracting(start..<min(end, start + 2_048)).array
            guard let blank = part.firstRange(of: [13, 10, 13, 10]), let name = fieldName(in: part[..<blank.lowerBound])
            else { throw .invalid("a part of the form has no plain name in Content-Disposition") }
            guard name == "model" else {
                guard VendorJSON.choosesModels(String(name.prefix { $0 != "[" })) else { continue }
                throw .invalid(field: name.shown, "a form can name only one model; leave this part out")
            }
            guard found == nil else { throw .invalid(field: "model", "appears twice; send it once") }
            let value = start + blank.upperBound..<max(start + blank.upperBound, end - 2)
            found = (value.count <= 256 ? body.extracting(value).string : "", value)
        }
        return found
    }

    /// The name of a part. It is nil unless written in the one form that all parsers read alike.
    private static func fieldName(in head: ArraySlice<UInt8>) -> String? {
        let lines = head.split(separator: 10).map {
            String(decoding: $0.filter { $0 != 13 }, as: UTF8.self).lowercased()
        }
        let dispositions = lines.filter { $0.hasPrefix("content-disposition") }
        guard dispositions.count == 1,
            let rest = dispositions[0].dropping(prefix: "content-disposition: form-data; name=\"")
        else { return nil }
        let pieces = rest.split(separator: "\"", omittingEmptySubsequences: false)
        let isPlain =
            pieces.count == 2 && pieces[1].isEmpty
            || pieces.count == 4 && pieces[1] == "; filename=" && pieces[3].isEmpty
        return isPlain && !pieces[0].contains("\\") ? String(pieces[0]) : nil
    }
}
