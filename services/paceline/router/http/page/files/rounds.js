// What rounds tell: whose token each piece of text is, and what speculation came to. Nothing here knows the page.

/**
 * @typedef {import("./api.js").Round} Round
 * @typedef {{round: Round, place: number}} Token the place is that in the round
 * @typedef {{text: string, token: Token}} Piece
 */

/** Shares the text of an answer out to its tokens. */
export class Pieces {
  /** @type {Token[]} */
  #waiting = [];
  #text = "";

  /**
   * The pieces that are settled with a round.
   * @param {string} text
   * @param {Round} round
   * @returns {Piece[]}
   */
  take(text, round) {
    this.#text += text;
    this.#waiting.push(...round.token_ids.map((_, place) => ({ round, place })));
    /** @type {Piece[]} */
    const pieces = [];
    while (this.#waiting.length > 0) {
      const token = this.#waiting[0];
      const wanted = round.texts ? (token.round.texts?.[token.place] ?? "") : this.#text;
      if (this.#text.startsWith(wanted)) {
        if (wanted) pieces.push({ text: wanted, token });
        this.#text = this.#text.slice(wanted.length);
      } else if (wanted.startsWith(this.#text)) {
        break; // the router keeps back what may become a stop string
      } // else it is a special token, which no text has
      this.#waiting.shift();
    }
    return pieces;
  }

  /**
   * What is left when the answer is over: a token that a stop string cut.
   * @returns {Piece[]}
   */
  end() {
    const [token] = this.#waiting;
    return token && this.#text ? [{ text: this.#text, token }] : [];
  }
}

/** Totals over rounds, as in docs/design/architecture.md. Ratios without a denominator are null. */
export class Figures {
  rounds = 0;
  tokens = 0;
  /** @type {Record<import("./api.js").Source, number>} */
  sources = { accepted: 0, corrected: 0, bonus: 0, target_only: 0 };
  /** @type {{atStake: number, accepted: number}[]} drafts by their place in the round */
  positions = [];
  #verifyRounds = 0;
  #speculated = 0;
  #first = { at: 0, tokens: 0 };
  #lastAt = 0;

  /**
   * @param {Round} round
   * @param {number} now milliseconds
   */
  add(round, now) {
    this.rounds += 1;
    this.tokens += round.token_ids.length;
    if (this.rounds === 1) this.#first = { at: now, tokens: this.tokens };
    this.#lastAt = now;
    for (const source of round.sources) this.sources[source] += 1;
    if (!round.verified) return;
    this.#verifyRounds += 1;
    this.#speculated += round.token_ids.length;
    for (let place = 0; place < Math.min(round.accepted + 1, round.verified); place++) {
      const position = (this.positions[place] ??= { atStake: 0, accepted: 0 });
      position.atStake += 1;
      position.accepted += Number(place < round.accepted);
    }
  }

  /** Accepted length τ: committed tokens per round in which drafts were verified. */
  get tau() {
    return this.#verifyRounds ? this.#speculated / this.#verifyRounds : null;
  }

  /** Tokens a second, from the first ones on: how long a prompt takes says nothing about speculation. */
  get speed() {
    const milliseconds = this.#lastAt - this.#first.at;
    return milliseconds > 0 ? (1000 * (this.tokens - this.#first.tokens)) / milliseconds : null;
  }
}

/**
 * What there is to say about a token, as pairs of a name and a value.
 * @param {Token} token
 * @returns {[string, string][]}
 */
export function facts({ round, place }) {
  const source = round.sources[place];
  const sure = round.confidence[place];
  /** @type {[string, string][]} */
  const told = [];
  if (source === "accepted") {
    const by = round.drafter === round.proposer_model_id ? "" : ` (${round.drafter})`;
    told.push(["Guessed by", round.proposer_model_id + by], ["Accepted by", round.verifier_model_id]);
    if (sure !== undefined) told.push(["Confidence", percent(sure)]);
  } else {
    told.push(["Written by", round.verifier_model_id]);
    if (source === "corrected") {
      told.push(["Instead of", `a guess of ${round.drafter}${sure === undefined ? "" : `, ${percent(sure)} sure`}`]);
    }
  }
  const result = round.verified ? `, ${round.accepted} of ${round.verified} guesses accepted` : ", without guesses";
  return [...told, ["Token", `${round.index + place + 1}`], ["Round", `${round.round_id}${result}`]];
}

/** @param {number} share */
export function percent(share) {
  return `${Math.round(100 * share)} %`;
}
