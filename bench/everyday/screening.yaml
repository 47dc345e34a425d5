# Model-written. Peers' settings are chosen on these, so that the choice is independent of the held-out timings.
- name: damp-wardrobe
  kind: advice
  turns:
    - The clothes in my wardrobe smell musty every winter. It stands against an outside wall. What can I do as a renter?
- name: old-logs
  kind: code
  turns:
    - Write a shell script that compresses log files older than a week, and deletes the compressed ones after three months.
