# Model-written. Never train or tune on these.
# `rows` names the fields of the JSON objects in the answer's list, and `tool` is the one with which the file is edited.
- name: sourdough-holiday
  kind: chat
  turns:
    - >-
      I'm away for three weeks and nobody can feed my sourdough starter. How do I keep it alive?
- name: roman-numerals
  kind: code
  turns:
    - >-
      Write a Python function that converts Roman numerals to integers and raises ValueError for malformed ones such
      as IIII or VX. Code only.
- name: invoice-lines
  kind: JSON
  rows: {item: string, quantity: integer, unit_price: number}
  turns:
    - >-
      Extract the invoice as JSON. Kestrel Joinery, invoice 2291: 14 oak shelves at 38.50, 28 brass brackets at 4.20,
      2 tins of wax at 11.00, 1 delivery at 45.00.
- name: edit-timeout
  kind: edits
  tool: edit_file
  turns:
    - |-
      sensors.py contains:

      import json
      import urllib.request

      STATIONS = ["quay", "weir", "mill"]


      def read_level(station):
          url = f"http://gauges.local/{station}/level"
          with urllib.request.urlopen(url) as response:
              payload = json.load(response)
          return payload["metres"]


      def highest():
          return max(STATIONS, key=read_level)

      Give read_level a timeout parameter with a default of 5, and pass it to urlopen.
- name: cistern-pipes
  kind: maths
  turns:
    - >-
      One pipe fills a cistern in 6 hours and another in 9. A drain empties it in 12. With all three open, how long
      does filling take?
- name: whistling-wires
  kind: chat
  turns:
    - >-
      Why do telegraph wires hum on windy evenings, and what sets the pitch?
- name: chord-parser
  kind: code
  turns:
    - >-
      Write a C function that parses a guitar chord name such as F#m7 into its root semitone and a bit mask of
      intervals. Code only.
- name: race-results
  kind: JSON
  rows: {place: integer, name: string, club: string, time: string}
  turns:
    - >-
      Put these results into JSON. Ines Marlow of Tarn Harriers won in 41:07, ahead of Petra Voss (Eden AC, 41:52),
      Amara Diallo (Tarn Harriers, 43:30) and Wen Li (unattached, 44:18).
- name: edit-rename
  kind: edits
  tool: write_file
  turns:
    - |-
      basket.js contains:

      export function total(items, discount) {
        let t = 0;
        for (const item of items) {
          t += item.price * item.count;
        }
        if (discount > 0) {
          t = t * (1 - discount);
        }
        return Math.round(t * 100) / 100;
      }

      Rename the variable t to amount.
- name: dye-dilution
  kind: maths
  turns:
    - >-
      A dyer has 14 litres of 35 % indigo and tops it up with 8 % stock until the vat is at 20 %. Work out the litres
      added.
- name: choir-solo
  kind: chat
  turns:
    - >-
      Our choir director gave the solo I rehearsed for months to a newcomer. Should I say something?
- name: apiary-tables
  kind: code
  turns:
    - >-
      Write SQL tables for apiaries, hives and inspections, then select the hives whose queen went unseen at the
      latest inspection. Code only.
- name: review-labels
  kind: JSON
  rows: {number: integer, sentiment: string, topic: string, needs_reply: boolean}
  turns:
    - >-
      Label each review in JSON. 1: The kettle leaks at the seam. 2: Arrived early, lovely colour. 3: Fine, but the
      lid is stiff. 4: Refund took five weeks.
- name: edit-off-by-one
  kind: edits
  tool: edit_file
  turns:
    - |-
      window.c contains:

      #include <stddef.h>

      double window_mean(const double *values, size_t count) {
          double sum = 0.0;
          for (size_t i = 0; i <= count; i++) {
              sum += values[i];
          }
          return sum / count;
      }

      Fix the loop bound in window_mean, and return 0.0 if count is zero.
- name: ferry-crossing
  kind: maths
  turns:
    - >-
      Two ferries leave opposite banks together, meet 720 m from one bank, turn round at the far side and meet again
      400 m from the other. Derive the river's width.
- name: tram-depot-story
  kind: chat
  turns:
    - >-
      Begin a tale set in a tram depot where the lost umbrellas start rearranging themselves overnight.
- name: tab-component
  kind: code
  turns:
    - >-
      Write a React component with accessible tabs that respond to the arrow keys. Code only.
- name: test-passengers
  kind: JSON
  rows: {name: string, email: string, seat: string, checked_bags: integer}
  turns:
    - >-
      Invent four airline passengers as JSON test data.
- name: edit-compose
  kind: edits
  tool: write_file
  turns:
    - |-
      compose.yaml contains:

      services:
        wiki:
          image: wiki:3.1
          ports:
            - "8080:80"
          depends_on:
            - database
        database:
          image: postgres:15
          environment:
            POSTGRES_DB: wiki
          volumes:
            - ./data:/var/lib/postgresql/data

      Upgrade to postgres 16, and give both services restart: unless-stopped.
- name: parts-integral
  kind: maths
  turns:
    - >-
      Evaluate the integral of x^2 e^(3x) from 0 to 1.
- name: hedge-or-fence
  kind: chat
  turns:
    - >-
      Hedge or wooden fence for a windy garden near the sea? Give me the trade-offs.
- name: go-worker-pool
  kind: code
  turns:
    - >-
      Write a Go program that checksums the files named on the command line with four goroutines. Code only.
- name: minutes-actions
  kind: JSON
  rows: {owner: string, task: string, deadline: string}
  turns:
    - >-
      List the actions in these minutes as JSON. Tomas will get three quotes for the boiler by 9 May. Bea repaints the
      hall before the June fair. The treasurer, Oke, files the accounts by 30 April.
- name: edit-go-error
  kind: edits
  tool: edit_file
  turns:
    - |-
      roster.go contains:

      package roster

      import (
      	"os"
      	"strings"
      )

      func Load(path string) []string {
      	data, _ := os.ReadFile(path)
      	lines := strings.Split(string(data), "\n")
      	return lines
      }

      Make Load return the error from ReadFile as well.
- name: gear-teeth
  kind: maths
  turns:
    - >-
      Gears with 36, 84 and 126 teeth mesh in a line, each with a chalk mark on top. After how many turns of each do
      all marks return together?
- name: allotment-note
  kind: chat
  turns:
    - >-
      Draft a friendly note asking the other allotment holders to shut the gate because of deer.
- name: rust-run-length
  kind: code
  turns:
    - >-
      Write run-length encode and decode functions for byte slices in Rust, with two unit tests. Code only.
- name: moon-facts
  kind: JSON
  rows: {name: string, diameter_km: integer, orbital_period_days: number, notable_feature: string}
  turns:
    - >-
      Give Jupiter's four Galilean moons as JSON.
- name: edit-annotations
  kind: edits
  tool: write_file
  turns:
    - |-
      hives.py contains:

      class Hive:
          def __init__(self, label, frames):
              self.label = label
              self.frames = frames
              self.weights = []

          def weigh(self, kilograms):
              self.weights.append(kilograms)

          def gain(self):
              return self.weights[-1] - self.weights[0]

      Add type annotations to every method.
- name: euclid-gcd
  kind: maths
  turns:
    - >-
      Find gcd(2268, 1470) with Euclid's algorithm, and write it as an integer combination of the two.
- name: canal-locks
  kind: chat
  turns:
    - >-
      What made canal locks such a breakthrough for inland trade, and who built the earliest ones?
- name: podcast-loudness
  kind: code
  turns:
    - >-
      Write a bash script that runs ffmpeg's loudnorm on every podcast episode lacking a normalised copy, logging
      failures. Code only.
- name: log-events
  kind: JSON
  rows: {time: string, level: string, device: string, message: string}
  turns:
    - >-
      Parse this log as JSON. 02:11:04 WARN pump-3 pressure low. 02:11:09 ERROR pump-3 stalled. 02:13:40 INFO valve-7
      closed. 02:15:02 INFO pump-4 started.
- name: edit-query
  kind: edits
  tool: edit_file
  turns:
    - |-
      moorings.sql contains:

      -- Monthly income by pontoon.
      SELECT p.name, SUM(b.fee) AS income
      FROM berths b
      JOIN pontoons p ON p.id = b.pontoon_id
      WHERE b.occupied
      GROUP BY p.name;

      Also count the berths of each pontoon, and sort by income, highest first.
- name: silo-grain
  kind: maths
  turns:
    - >-
      A silo is a cylinder 4 m across and 9 m tall, topped by a hemisphere. Barley weighs 620 kg per cubic metre.
      Compute the tonnes it holds.
- name: night-shift-meals
  kind: chat
  turns:
    - >-
      I begin night shifts at a warehouse on Monday. When should I eat and nap?
- name: java-darts
  kind: code
  turns:
    - >-
      Write a Java class that scores a leg of darts from 501, with busts and a required double to finish. Code only.
- name: knot-cards
  kind: JSON
  rows: {question: string, answer: string, difficulty: integer}
  turns:
    - >-
      Make three flash cards about sailing knots, as JSON.
- name: edit-form
  kind: edits
  tool: write_file
  turns:
    - |-
      signup.html contains:

      <form action="/signup" method="post">
        <label for="name">Name</label>
        <input id="name" name="name" type="text">
        <label for="mail">Email</label>
        <input id="mail" name="mail" type="text">
        <button type="submit">Join the walk</button>
      </form>

      Make both inputs required, and give the second the type email.
- name: pendulum-swings
  kind: maths
  turns:
    - >-
      A pendulum's first swing covers 80 cm, and each later one 92 % of the previous. Determine the distance after ten
      swings, and in the limit.
