/// The tokens of a text, estimated without the model's tokenizer.
///
/// Tokenizers merge characters that often occur together. So letters share a token only if they form a frequent pair,
/// and random letters, Base64 or rare scripts count with up to a token for each byte.
struct TextSize {
    /// For each letter, the letters that often follow it in English prose and in code, as a bit set.
    private static let followers: [UInt32] = [
        "bcdgiklmnprstuvy", "aejlouy", "aehilorstu", "adeiostu", "acdefgilmnpqrstvwxy", "aefiort", "aehinrsu", "aeioty",
        "abcdefglmnoprstv", "eo", "e", "adefilopstuy", "adeimops", "acdegiostvy", "bcdfgilmnprstuvw", "aehiloprtuy",
        "u", "acdegikmnorstuy", "aehiopstu", "aehioprstuwy", "bcdeilmnprst", "aei", "aehior", "t", "ops", "",
    ].map { (letters: String) in letters.utf8.reduce(UInt32(0)) { $0 | 1 << UInt32($1 - 97) } }

    /// An upper estimate, which only contrived text exceeds.
    private(set) var upper = 0
    /// The count that no text exceeds, because a token covers at least one byte.
    private(set) var worst = 0
    private var sixteenths = 0

    /// The most likely count.
    var typical: Int { (sixteenths + 15) / 16 }

    init(upper: Int = 0, typical: Int = 0) { (self.upper, worst, sixteenths) = (upper, upper, 16 * typical) }

    init(_ text: String) {
        var text = text
        self = text.withUTF8 { TextSize(utf8: $0) }
        guard text.withUTF8({ $0.contains { $0 >= 128 } }) else { return }
        for scalar in text.unicodeScalars where !scalar.isASCII { worst += Self.growth(of: scalar) }
    }

    /// The most bytes that a character gains in a tokenizer that normalizes its input to NFC or NFKC.
    private static func growth(of scalar: Unicode.Scalar) -> Int {
        switch scalar.value {
        case 0xC0...0xFF, 0x400...0x4FF, 0x3400...0xD7FF, 0xFF00...0xFF5E: 0
        case 0xFDFA, 0xFDFB: 30
        case 0x3200...0x33FF: 15
        default: scalar.properties.changesWhenNFKCCaseFolded ? 9 : 0
        }
    }

    private init(utf8: UnsafeBufferPointer<UInt8>) {
        worst = utf8.count
        let followers = Self.followers
        var (run, previous) = (0, UInt8(0))
        for byte in utf8 {
            let letter = Int(previous | 32) - 97
            if byte >= 97, byte <= 122, letter >= 0, letter < 26, followers[letter] >> UInt32(byte - 97) & 1 == 1 {
                if run % 3 == 0 || run >= Self.longestWord { upper += 1 }
                (sixteenths, run) = (sixteenths + (run < Self.longestWord ? 1 : 8), run + 1)
            } else if byte == 32 {
                // A single space is part of the next word's token.
                run = previous == 32 ? run + 1 : 0
                if run % 3 == 1 { (upper, sixteenths) = (upper + 1, sixteenths + 3) }
            } else if byte < 128 {
                let tokens = previous == 32 && (byte < 32 || byte >= 48 && byte <= 57) ? 2 : 1
                (upper, sixteenths, run) = (upper + tokens, sixteenths + 12 * tokens, 1)
                // A chat template that writes JSON turns a control character into an escape of six bytes.
                if byte < 32, byte != 9, byte != 10, byte != 13 { worst += 5 }
            } else {
                let tokens = Self.tokens(forCharacterBeginningWith: byte)
                (upper, sixteenths) = (upper + tokens, sixteenths + 6 * tokens)
            }
            previous = byte
        }
    }

    private static let longestWord = 12

    private static func tokens(forCharacterBeginningWith byte: UInt8) -> Int {
        switch byte {
        case ..<0xC0: 0
        // Western European and Russian letters are in every vocabulary.
        case 0xC3, 0xD0, 0xD1: 1
        case ..<0xE0: 2
        case ..<0xF0: 3
        default: 4
        }
    }

    static func += (a: inout TextSize, b: TextSize) {
        (a.upper, a.worst, a.sixteenths) = (a.upper + b.upper, a.worst + b.worst, a.sixteenths + b.sixteenths)
    }
}
