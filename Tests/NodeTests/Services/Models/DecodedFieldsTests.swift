import CRDT
import JSON
import ModelAPI
import Testing

@testable import Spending

@Suite("Decoded fields")
struct DecodedFieldsTests {
    @Test("follow the stored bytes, also after a write that was refused")
    func storedBytes() throws {
        var fields = DecodedFields<TokenUsage>()
        let stored = TokenUsage(promptTokens: 1, completionTokens: 2)
        let written = TokenUsage(promptTokens: 3, completionTokens: 4)
        _ = fields.set("own", in: "ledger/a", to: written)
        for value in [written, stored, stored, written] {
            let decoded = try fields.decode(value.encoded(), of: "own", in: "ledger/a")
            #expect(decoded == value)
        }
        let damaged = try? fields.decode(Array("[".utf8), of: "own", in: "ledger/a")
        #expect(damaged == nil)
    }
}
