/// Removes values from encoded puts and chunks.
///
/// If only values that later writes have deleted or replaced are removed, a replica reaches the same state once it has
/// those writes too.
extension DocumentMap {
    /// Selects the value that the write with a stamp has given to a field.
    package typealias ValueFilter = (_ document: String, _ field: String, HybridTimestamp) -> Bool

    /// The put without the selected values; nil if it has none.
    package static func removingValues(
        fromPut put: RawSpan, at stamp: HybridTimestamp, where isSelected: ValueFilter
    ) throws(DecodeError) -> [UInt8]? {
        let (document, changes) = try decode(put)
        let kept = changes.filter {
            if case .set(let field, _) = $0 { !isSelected(document, field, stamp) } else { true }
        }
        guard kept.count < changes.count else { return nil }
        var (all, out) = ([UInt8](), [UInt8]())
        encode(document, changes, into: &all)
        encode(document, kept, into: &out)
        // The owner follows the changes.
        out.append(copying: put.extracting(min(all.count, put.byteCount)..<put.byteCount))
        return out
    }

    /// The chunk without the selected values.
    package static func removingValues(
        fromChunk chunk: RawSpan, where isSelected: ValueFilter
    ) throws(DecodeError) -> [UInt8] {
        func text(_ range: Range<Int>) -> String {
            chunk.extracting(range).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
        }
        var (cursor, document, out) = (ByteCursor(chunk), "", [UInt8]())
        while cursor.remaining > 0 {
            let start = cursor.offset
            switch try Item(&cursor, chunk) {
            case .document(let name, _, _): document = text(name)
            case .field(let name, let stamp, let value):
                if value != nil, isSelected(document, text(name), stamp) { continue }
            case .owner, .floor: break
            }
            out.append(copying: chunk.extracting(start..<cursor.offset))
        }
        return out
    }
}
